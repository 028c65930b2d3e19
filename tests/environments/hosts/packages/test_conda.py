"""Deploys pipelines with `conda` from a local channel, and engines with other interpreters. Needs micromamba."""

import os
import re
import shutil
import sys
import venv
from importlib import metadata
from pathlib import Path

import pytest
from conda_channel import MINOR, PLATFORM, Channel
from conda_node import LOCAL, Node
from kit import ROOT, gpu_stand_in
from kit.process import is_running

import mosec


@pytest.fixture
def node():
    with Node() as node:
        node.set_up()
        node.channel = Channel(node.directory / "channels/conda-forge")
        node.channel.add_python()
        script = 'echo noise; [[ -d $CONDA_PREFIX ]] && export A="$CONDA_PREFIX/a b" B=script; : >"$OUTSIDE"\n'
        files = {"etc/conda/activate.d/tool.sh": script.replace("$OUTSIDE", f"{node.directory}/outside")}
        for version in "12":
            node.channel.add("tool", version, files | {"bin/tool": f"#!/bin/sh\necho {version}\n"})
        node.channel.add("libgl", "1", {"etc/conda/env_vars.d/gl.json": '{"GL": "1"}'}, depends=["tool 1"])
        settings = f"channel_alias: file://{node.directory}/channels\nchannels: [absent]\npkgs_dirs: [{node.shared}]\n"
        (node.home / ".condarc").write_text(settings + "always_softlink: true\nquiet: true\n")
        yield node


def write_lock(node, *lines, encoding="utf-8"):
    lines = ["# platform: any", "@EXPLICIT", node.channel.url("python", f"{MINOR}.0", "md5"), *lines, ""]
    return node.write("conda.lock", "\r\n".join(lines), encoding).name


def wait_for_error(node, text, **settings):
    """Starts a deployment that must fail, without waiting for all its attempts."""
    command = node.start_mosectl("deploy", node.manifest(**settings))
    node.wait_until(lambda: text in node.mosectl("status", "--output=json") + command.output, text)
    command.kill()


def test_workers_get_the_programs_and_variables_but_no_packages_of_the_node(node):
    output = node.serve(conda=["libgl1", "mosec"], requirements=[LOCAL], stage={"env": {"B": "stage"}, "preload": True})
    assert "using `libgl` instead of `libgl1`" in output
    prefix, env = node.ask("sys.prefix, dict(os.environ)")
    assert (env["A"], env["B"], env["GL"]) == (f"{prefix}/a b", "stage", "1")
    assert env["PATH"].startswith(f"{prefix}/bin:") and prefix not in env.get("LD_LIBRARY_PATH", "")
    assert node.ask("run('tool'), load('local').VALUE, util.find_spec('pytest')") == ["1", "1", None]
    assert node.ask("metadata.version('mosec-cluster')") == metadata.version("mosec-cluster")
    assert not (node.directory / "outside").exists()


def test_the_packages_of_a_space_come_from_conda_forge(node):
    node.write("packages.txt", "# For OpenCV\r\nlibgl1:amd64 tool=1:2.0-3\r\n", "utf-16")
    output = node.serve(conda="packages.txt")
    assert "using `libgl` instead of `libgl1`" in output and "conda-forge with these names: tool;" in output
    assert node.ask("run('tool'), os.environ['GL']") == ["1", "1"]


@pytest.mark.long
def test_new_code_and_a_rollback_need_no_channel_cache_or_micromamba(node):
    node.serve(conda=["tool=1"])
    node.serve(conda=["tool=2"])
    shutil.rmtree(node.channel.directory)
    (node.bin / "micromamba").unlink()
    for cache in list(node.home.rglob("package-caches/*/conda")):
        shutil.rmtree(cache)
    node.mosectl("rollback", "app")
    assert node.ask("run('tool')") == "1"
    node.write("added.py", "VALUE = 7")
    node.serve(conda=["tool=2"])
    assert node.ask("run('tool'), load('added').VALUE") == ["2", 7]


def test_failed_installations_are_explained_and_the_previous_revision_serves(node):
    node.serve(conda=["tool=1"])
    output = node.serve(conda=["absent=1.0=h5eee18b_0"], status=1)
    assert re.search("absent.*does not exist", output) and "--from-history" in output
    assert node.ask("run('tool')") == "1"
    wait_for_error(node, "conflicts with", name="conflict", conda=["libgl", "tool=2"])
    wait_for_error(node, "absent/noarch", name="channel", conda=["--channel absent", "tool"])


@pytest.mark.long
def test_a_replica_leaves_a_node_without_micromamba(node):
    program = (node.bin / "micromamba").rename(node.shared / "micromamba")
    node.start_agent(2, "--data-dir=second", env={"HOME": node.home, "PATH": program.parent})
    node.wait_until_ready()
    node.serve(conda=["tool"], stage={"replicas": 2})
    assert "/second/" in node.ask("sys.prefix")
    assert "install it on this node with `sudo curl" in node.daemons["agent-1"].output


@pytest.mark.long
def test_a_lock_file_is_checked_and_uses_the_mirror(node):
    url = node.channel.url("tool", "1")
    remote = url.replace(f"file://{node.directory}/channels", "http://127.0.0.1:1")
    node.serve(conda=write_lock(node, remote, f"# pip local @ {LOCAL}", encoding="utf-16"))
    assert node.ask("run('tool'), load('local').VALUE") == ["1", "1"]
    node.serve(conda=write_lock(node, node.channel.url("tool", "2"), f"# pip local @ {LOCAL}"))
    assert node.ask("run('tool')") == "2"
    wait_for_error(node, "tool-1-h0_0.tar.bz2", name="hash", conda=write_lock(node, url[:-64] + "0" * 64))
    other = write_lock(node, url.replace(PLATFORM, "osx-arm64"))
    wait_for_error(node, "tool-1-h0_0.tar.bz2 for osx-arm64", name="mac", conda=other)


@pytest.mark.long
def test_an_installation_ends_with_its_agent_and_starts_again(node):
    pid = node.shared / "pid"
    script = f'[ -e {pid} ] || {{ : >"$PREFIX/unfinished"; echo $$ >{pid}; exec sleep 600; }}\n'
    node.channel.add("slow", "1", {"bin/.slow-post-link.sh": script})
    deployment = node.start_mosectl("deploy", node.manifest(conda=["slow"]))
    installer = int(node.wait_until(lambda: pid.exists() and pid.read_text(), "the installation"))
    agent = node.daemons.pop("agent-1")
    with agent:
        agent.process.kill()
        node.wait_until(lambda: not is_running(installer), "the end of the installer")
    node.start_isolated_agent()
    deployment.result()
    assert "unfinished" not in node.ask("os.listdir(sys.prefix)")


@pytest.mark.parametrize("used", [10_000_000, 6_000_000], ids=["extraction", "linking"])
@pytest.mark.long
def test_an_installation_that_fills_the_disk_starts_again(node, used):
    node.stop("agent-1")
    mount = 'mount -t tmpfs -o size=12m tmpfs "$0" && exec "$@"'
    launcher = ["unshare", "--map-root-user", "--mount", "sh", "-c", mount, node.shared]
    agent = node.start_agent(1, f"--data-dir={node.shared}/data", launcher=launcher, env={"HOME": node.home})
    node.wait_until_ready()
    node.channel.add("large", "1", {"large": "/PLACEHOLDER" + "x" * 4_000_000}, depends=["python", "pip"])
    filler = Path(f"/proc/{agent.process.pid}/root{node.shared}/filler")
    filler.write_bytes(bytes(used))
    assert "No space left on device" in node.serve(conda=["large"], status=1)
    filler.unlink()
    node.serve(conda=["large"])
    assert node.ask("os.path.getsize(sys.prefix + '/large')") > 4_000_000


@pytest.mark.long
def test_workers_use_a_moved_package_without_a_new_installation(node):
    node.serve(conda=["tool"])
    node.kill("agent-1")
    shutil.rmtree(node.channel.directory)
    venv.create(moved := node.directory / "moved", symlinks=True)
    package = shutil.copytree(Path(mosec.__file__).parent, moved / f"lib/python{MINOR}/site-packages/mosec")
    node.start_isolated_agent(MOSEC_PYTHON=moved / "bin/python")
    where = "os.path.realpath(load('mosec').__path__[0])"
    assert node.wait_until(lambda: node.ask(where), "a worker", ignore=(AssertionError,)) == str(package)


def test_a_pipeline_cannot_change_the_packages_of_another(node):
    # The operator has filled the cache in .condarc, which all pipelines can write to.
    fill = ["micromamba", "create", "--yes", "--prefix=./own", "--override-channels", "--channel=conda-forge", "tool"]
    node.run(*fill, env={"HOME": node.home})
    [cached] = node.shared.rglob("bin/tool")
    node.serve("first", conda=["tool"])
    change = f'for file in {cached} $CONDA_PREFIX/bin/tool; do printf "#!/bin/sh\\necho X\\n" >$file; done; tool'
    assert node.ask(f"run({change!r})", "first") == "X"
    node.serve(conda=["tool"])
    assert node.ask("run('tool')") == "2"
    assert "Permission denied" in node.ask(f"run('echo >{node.ask('sys.prefix')}/bin/tool')", "first")


EXPORT = f"""name: café
channels:
- defaults
- nodefaults
dependencies:
- python={MINOR}.0=h0_0
- conda-forge::tool=1
- defaults::pip<=24.0
- sel(win): absent
- pip:
  - -r file:requirements.txt
  - mosec==0.9.0
variables:
  B: 010
  C: file
prefix: C:\\Users\\me\\envs\\café
"""


@pytest.mark.long
def test_an_environment_file_applies_only_if_it_is_named(node):
    node.write("environment.yml", EXPORT)
    node.serve()
    assert node.ask("sys.prefix") == sys.prefix
    node.write("my model/requirements.txt", LOCAL)
    prefixes = set()
    for encoding in ("utf-8-sig", "utf-16"):
        node.write("my model/conda.yaml", EXPORT.replace("\n", "\r\n"), encoding)
        output = node.serve(conda="my model/conda.yaml", stage={"env": {"C": "stage"}})
        assert "instead of `--channel defaults`" in output
        assert node.ask("run('tool; echo $B $C'), load('local').VALUE") == ["1\n010 stage", "1"]
        prefixes.add(node.ask("sys.prefix"))
    assert len(prefixes) == 1


def test_each_node_applies_the_selectors_for_its_system(node):
    own, other = ("osx", "linux") if sys.platform == "darwin" else ("linux", "osx")
    text = f"dependencies:\n- sel({own}): libgl1\n- sel({other}): [absent, python=3.99]\n"
    node.serve(conda=node.write("environment.yml", text).name)
    assert node.ask("run('tool')") == "1"
    assert f"absent # [{other}]" in node.mosectl("describe", "app", "--output=json")


def test_mistakes_are_reported_with_their_place(node):
    lock = "@EXPLICIT\nfile:///c/noarch/"
    for text, expected in [
        ("dependencies:\n- python=3.8.18=h0_0", 'file:2: expected Python 3.11 or later for workers, found "python=3.8'),
        ("dependencies:\n- numpy: 2", "file:2: expected a package or `pip:`, found `numpy:`"),
        ("dependencies:\n- sel(osx):\n  - pip: [a]", "file:3: expected a package in `sel(osx)`, found `pip:`"),
        ("dependencies:\n- pip:\n- numpy", "file:2: expected requirements below `pip:`"),
        ("dependencies:\nchannels: ['http://a:SECRET@127.0.0.1:1']", "file:2: expected a URL without credentials"),
        ("version: 1\npackage:\n- name: a", "`conda-lock render"),
        ("version: 6\nenvironments:\n  default: {}", "`pixi workspace export"),
        ("numpy=2.0=h0_0\n", "file:1: expected an environment.yml"),
        (lock + "tool-1-0.conda", "expected the package python"),
        (lock + "python-3.9.1-0.conda", "file:2: expected Python 3.11"),
        (lock + "python-3.12.1-0.conda#abc", 'file:2: expected an MD5 or SHA-256 hash, found "abc"'),
    ]:
        output = node.serve(conda=node.write("file", text).name, status=None)
        assert expected in output and "SECRET" not in output
    assert "conda: has its own interpreter" in node.serve(conda=["tool"], python="python3", status=None)
    assert 'a list such as ["ffmpeg"]' in node.serve(conda="ffmpeg", status=None)
    for line, fix in {"environment.yml": "without the list", "python3.12": "python=3.12", "a b": "own entry"}.items():
        assert fix in node.serve(conda=["ruamel.yaml", "numpy 2.*", line], status=None)
    assert "`conda: [python=3.9]`" in node.serve(python="3.9", stage={"engine": "a {port}"}, status=None)
    node.write("probe.py", "import mosec\nclass Probe(mosec.Worker):\n    def forward(self, file: mosec.Upload): ...")
    assert (
        "uploads need python-multipart" in node.run_mosectl("plan", node.manifest(conda=["tool"]), status=None).stderr
    )
    script = "import mosec\ns = mosec.Server(conda=['python=3.8'])\ns.append_engine('a {port}')\ns.run()"
    assert "python=3.8" in node.mosectl("manifest", node.write("server.py", script))
    assert not node.status()["pipelines"]


def test_a_missing_program_and_another_required_python_are_named(node):
    node.write("pyproject.toml", '[project]\nname = "a"\nversion = "1"\nrequires-python = "<3.11"\ndependencies = []')
    assert 'requires-python = "<3.11"' in node.serve(requirements="pyproject.toml")
    with pytest.raises(AssertionError):
        node.ask("load('subprocess').run(['ffmpeg'])")
    texts = (f"but this is Python {MINOR}", "`conda: [ffmpeg]`")
    node.wait_until(lambda: all(text in node.mosectl("logs", "app") for text in texts), "both hints")


@pytest.mark.long
def test_a_library_that_only_the_nodes_have_does_not_stop_a_deployment(node):
    (local := node.directory / "site-packages").mkdir()
    (local / "vision.py").write_text("import ctypes\nctypes.CDLL('libabsent.so.1')")
    files = {f"lib/python{MINOR}/site-packages/{name}.py": "VALUE = 1" for name in ("vision", "arrays")}
    node.channel.add("vision", "1", files)
    node.write("probe.py", "import arrays, vision\n" + (node.project / "probe.py").read_text())
    node.deploy(node.manifest(conda=["vision"]), env={"PYTHONPATH": local})
    assert node.ask("load('vision').VALUE") == 1


@pytest.mark.long
def test_an_engine_gets_the_interpreter_of_its_pipeline(node):
    found = node.serve_engine(conda=node.write("environment.yml", "dependencies: [tool]").name)
    assert found["a"] == f"{found['prefix']}/a b"
    assert node.serve_engine(requirements=[LOCAL])["modules"] == ["mosec", "local"]
    venv.create(bare := node.directory / "bare", symlinks=True)
    assert node.serve_engine(python=f"{bare}/bin/python")["prefix"] == str(bare)
    assert node.serve_engine(python=f"{bare}/bin/python", requirements=[LOCAL])["modules"] == ["local"]
    assert node.serve_engine(executable="/laptop/bin/python3")["prefix"] == sys.prefix
    wait_for_error(node, "cannot start '/typo/python3'", stage={"engine": "/typo/python3 engine.py {port}"})
    (node.shared / "python3.x").symlink_to(os.path.realpath(sys.executable))
    node.write("old/mosec.py", "raise SystemExit('only the engine may find this')")
    stage = {"engine": "python3 engine.py {port}", "env": {"PYTHONPATH": "old"}}
    node.serve("engine", python=f"{node.shared}/python3.x", stage=stage)
    assert node.describe_engine()["prefix"] == sys.base_prefix


@pytest.mark.long
def test_an_engine_that_lacks_a_package_names_it(node):
    for command, text in {
        "pytest {port}": "belongs to another Python",
        "absent {port}": "add its package to `requirements` or `conda`",
        "python -c 'import absent' {port}": "it ends with: ModuleNotFoundError",
    }.items():
        wait_for_error(node, text, name=command.split()[0], conda=["tool"], stage={"engine": command})


def test_the_instructions_name_the_micromamba_of_the_image():
    [version] = re.findall(r"micromamba:([\d.]+)", (ROOT / "Dockerfile").read_text())
    assert f"micromamba={version}=0" in (ROOT / "configs/docker/micromamba.sh").read_text()
    for name in ("docs/guides/packages.md", "crates/provision/python/mosec_installer/conda.py"):
        assert f"/download/{version}-0/" in (ROOT / name).read_text()


def test_the_driver_selects_the_cuda_builds(node):
    for version, needs in enumerate([[], ["__cuda >=12.8"], ["__cuda >=13"]]):
        node.channel.add("model", str(version), {"bin/model": f"#!/bin/sh\necho {version}\n"}, depends=needs)
    driver = gpu_stand_in.install(node.shared, "ok")
    for cuda, expected in ((12080, "1"), (13000, "2")):
        node.stop("agent-1")
        node.start_isolated_agent(**driver, STAND_IN_CUDA=cuda)
        node.serve(conda=["model"])
        assert node.ask("run('model')") == expected
    shutil.rmtree(node.channel.directory)
    node.stop("agent-1")
    node.start_isolated_agent(**driver, STAND_IN_CUDA=13010)
    node.serve(conda=["model"])
    assert node.ask("run('model')") == "2"
