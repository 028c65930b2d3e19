"""Installs the package as users do, outside the clone, and serves an example with it.

The builds use the profile `dev` and share their dependencies, because an optimized one takes much longer.
"""

import os
import re
import shutil
import subprocess
import sys
import tarfile
import time
import tomllib
import urllib.error
import urllib.request
from contextlib import contextmanager
from pathlib import Path

import pytest

ROOT = Path(__file__).resolve().parents[2]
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


@contextmanager
def serving(command, directory, env, pattern):
    """Runs a server, and yields the port that `pattern` finds in its output."""
    log = directory / "log"
    with log.open("w") as output:
        process = subprocess.Popen(command, cwd=directory, env=env, stdout=output, stderr=output)
    try:
        deadline = time.monotonic() + 60
        while not (found := re.search(pattern, log.read_text())):
            assert process.poll() is None and time.monotonic() < deadline, log.read_text()
            time.sleep(0.05)
        yield found[1]
    finally:
        process.terminate()
        process.wait(60)


def echo(port):
    opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
    deadline = time.monotonic() + 60
    while True:
        try:
            return opener.open(f"http://127.0.0.1:{port}/inference", b'"hello"', timeout=30).read()
        except urllib.error.HTTPError as error:
            # A gateway gets a route shortly after the control plane.
            if error.code != 404 or time.monotonic() > deadline:
                raise
        time.sleep(0.05)


def source_distribution(clone):
    (clone / "admin.token").write_text("ignored by Git")
    run("make", "sdist", f"VENV={ROOT / '.venv'}", f"--assume-old={ROOT / '.venv/.build'}", cwd=clone)
    (archive,) = (clone / "dist").glob("*.tar.gz")
    with tarfile.open(archive) as files:
        assert not [name for name in files.getnames() if name.endswith("admin.token")]
    return str(archive)


@pytest.mark.parametrize("source", [lambda clone: f"git+file://{clone}", source_distribution], ids=["git", "sdist"])
def test_pip_installs_the_package_and_all_commands(tmp_path, source):
    clone, venv = tmp_path / "clone", tmp_path / "venv"
    run("git", "clone", "--quiet", ROOT, clone)
    run(sys.executable, "-m", "venv", venv)
    # Cargo compares only the times of files, so it would take our crates from the other source as current.
    for fingerprint in (ROOT / "target/install/debug/.fingerprint").glob("mosec*"):
        shutil.rmtree(fingerprint)
    # Other tests may run meanwhile.
    run("nice", "-n", "19", venv / "bin/pip", "install", source(clone), cwd=tmp_path, env=os.environ | BUILD_OPTIONS)

    env = {"PATH": f"{venv / 'bin'}:/usr/bin:/bin", "HOME": str(tmp_path), "XDG_RUNTIME_DIR": str(tmp_path)}
    commit = run("git", "rev-parse", "--short=8", "HEAD", cwd=clone)
    for program in PROGRAMS:
        assert re.fullmatch(rf"{program} \d+\.\d+\.\d+ \({commit}\)", run(program, "--version", env=env))
    script = clone / "examples/echo/server.py"
    standalone = ["python", script, "--address", "127.0.0.1", "--port", "0", "--timeout", "30000"]
    with serving(standalone, tmp_path, env, r'127\.0\.0\.1:(\d+)".*http service is running') as port:
        assert echo(port) == b'"hello"'
    with serving(["mosectl", "up", "--port", "0"], tmp_path, env, r"ready on \S+:(\d+)") as port:
        run("mosectl", "deploy", script, "--", "--timeout", "30000", env=env)
        assert echo(port) == b'"hello"'


def test_the_subdirectory_describes_the_same_package():
    root, inner = (tomllib.loads((ROOT / path / "pyproject.toml").read_text()) for path in (".", "python-worker"))
    assert (root["project"], root["build-system"]) == (inner["project"], inner["build-system"])
    for key, value in inner["tool"]["maturin"].items():
        assert root["tool"]["maturin"][key] == (f"python-worker/{value}" if key == "python-source" else value)
