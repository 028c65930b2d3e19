"""Installs the package as users do, outside the clone, and serves an example with it.

The builds use the profile `dev` and share their compiled crates, because an optimized one takes much longer.
"""

import email
import os
import re
import shutil
import subprocess
import sys
import tarfile
import tomllib
from importlib import metadata

import pytest
from kit import ROOT, Cluster, call, fetch

PROGRAMS = ["mosectl", "mosec-gateway", "mosec-node-agent", "mosec-control-plane"]
BUILD_OPTIONS = {
    "MATURIN_PEP517_ARGS": "--profile dev",
    "CARGO_PROFILE_DEV_DEBUG": "false",
    "CARGO_TARGET_DIR": str(ROOT / "target/install"),
}


def run(*command, **options):
    done = subprocess.run(command, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True, **options)
    assert done.returncode == 0, done.stdout
    return done.stdout.strip()


def forget_crates(pattern):
    for crate in (ROOT / "target/install/debug/build").glob(pattern):
        shutil.rmtree(crate)


def source_distribution(clone):
    run("make", "sdist", f"VENV={ROOT / '.venv'}", f"--assume-old={ROOT / '.venv/.build'}", cwd=clone)
    (archive,) = (clone / "dist").glob("*.tar.gz")
    return str(archive)


def test_the_source_distribution_has_all_sources_and_no_ignored_file(tmp_path):
    run("git", "clone", "--quiet", ROOT, tmp_path)
    (tmp_path / "admin.token").write_text("ignored by Git")
    with tarfile.open(source_distribution(tmp_path)) as files:
        assert not [name for name in files.getnames() if name.endswith("admin.token")]
        packed = {file.name.partition("/")[2]: files.extractfile(file).read() for file in files if file.isfile()}
    sources = run("git", "ls-files", "*.rs", "*.proto", "*.py", "*/assets/*", "Cargo.lock", cwd=tmp_path).splitlines()
    assert [name for name in sources if packed.get(name) != (tmp_path / name).read_bytes()] == []
    check_page(packed["PKG-INFO"].decode(), packed.get)


def check_page(text, read_license):
    """Checks the metadata from which an index makes the page of the package."""
    page = email.message_from_string(text)
    assert page["Description-Content-Type"].startswith("text/markdown")
    assert "server.run()" in page.get_payload()
    assert {link.partition("//")[0] for link in re.findall(r'(?:\]\(|src=")(\S+)', page.get_payload())} == {"https:"}
    assert read_license(page["License-File"]) == (ROOT / "LICENSE").read_bytes()


def test_the_wheel_has_a_description_and_the_license():
    wheel = metadata.distribution("mosec-cluster")
    check_page(wheel.read_text("METADATA"), lambda name: wheel.read_text(f"licenses/{name}").encode())


@pytest.mark.long
@pytest.mark.parametrize("source", [lambda clone: f"git+file://{clone}", source_distribution], ids=["git", "sdist"])
def test_pip_installs_the_package_and_all_commands(tmp_path, source):
    clone, venv = tmp_path / "clone", tmp_path / "venv"
    run("git", "clone", "--quiet", ROOT, clone)
    run(sys.executable, "-m", "venv", venv)
    # Cargo takes the files of an archive as unchanged, because they are old. That is right after a build of the same
    # commit, except for the extension, which must find the commit in each source.
    commit = run("git", "rev-parse", "--short=8", "HEAD", cwd=clone)
    built = ROOT / f"target/install/debug/build/mosec-built-{commit}"
    forget_crates("mosec-python" if built.exists() else "mosec*")
    run(venv / "bin/pip", "install", source(clone), cwd=tmp_path, env=os.environ | BUILD_OPTIONS)
    built.mkdir(exist_ok=True)

    script = clone / "examples/echo/server.py"
    with Cluster(programs=venv / "bin", inherit=False) as cluster:
        for program in PROGRAMS:
            assert re.fullmatch(rf"{program} \d+\.\d+\.\d+ \({commit}\)\n", cluster.run(program, "--version").stdout)
        server = cluster.spawn("server", "python", script, "--address=127.0.0.1", "--port=0", "--timeout=30000")
        address = server.wait_for_log("http service is running")[-1]["addr"]
        assert call(f"{address}/inference", "hello") == "hello"
        status, _, page = fetch(f"{address}/openapi/playground/")
        assert status == 200 and b"<script" in page
        cluster.up()
        cluster.deploy(script, "--", "--timeout", "30000")
        assert call(f"{cluster.url}/inference", "hello") == "hello"


def test_the_subdirectory_describes_the_same_package():
    root, inner = (tomllib.loads((ROOT / path / "pyproject.toml").read_text()) for path in (".", "python-worker"))
    inner["project"]["readme"] = f"python-worker/{inner['project']['readme']}"
    assert (root["project"], root["build-system"]) == (inner["project"], inner["build-system"])
    for key, value in inner["tool"]["maturin"].items():
        assert root["tool"]["maturin"][key] == (f"python-worker/{value}" if key == "python-source" else value)
