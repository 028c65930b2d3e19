"""Deploys projects to a node with pip and to one with uv. Both have a private index in their pip.conf.

Needs uv on the PATH or in target/tools-venv.
"""

import contextlib
import json
import os
import re
import shutil
import subprocess
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest
from kit import PROGRAMS, ROOT, TIMEOUT, Cluster, fetch, wait_until
from kit.files import files_with
from package_index import BACKEND, BUILD_SYSTEM, PASSWORD, TEAM_PASSWORD, Indexes, sha256, write_wheel

UV = shutil.which("uv", path=f"{ROOT}/target/tools-venv/bin:{os.environ['PATH']}")

SERVER = """
import importlib, importlib.util, sys
import mosec

class Report(mosec.Worker):
    def forward(self, names):
        values = {name: importlib.import_module(name).VALUE for name in names if importlib.util.find_spec(name)}
        return {"values": values, "prefix": sys.prefix}

if __name__ == "__main__":
    server = mosec.Server()
    server.append_worker(Report)
    server.run()
"""
MODULES = ["helper", "leaf", "local", "built", "extra", "special", "tool", "windows", "remote"]
PROJECT = """
[project]
name = "built"
version = "1"
requires-python = ">=3.11"
dependencies = ["helper[more]>=1", "local", "special", "mosec", "windows; sys_platform == 'win32'"]
[dependency-groups]
dev = ["tool"]
docs = ["windows"]
[tool.uv.sources]
local = {{path = "vendor/local-1-py3-none-any.whl"}}
special = {{index = "special"}}
[[tool.uv.index]]
name = "special"
url = "{special}"
explicit = true
"""
PROJECT_VALUES = {"helper": "1", "extra": "1", "local": "1", "special": "1", "tool": "1"}


@pytest.fixture(scope="module")
def indexes(tmp_path_factory):
    directory = tmp_path_factory.mktemp("indexes")
    private = directory / "private"
    needs = ["Requires-Dist: leaf", "Requires-Dist: mosec>=0.8", "Provides-Extra: more"]
    write_wheel(private, "helper", metadata=[*needs, "Requires-Dist: extra; extra == 'more'"])
    for name in ("leaf", "extra", "tool", "windows"):
        write_wheel(private, name)
    write_wheel(private, "mosec", "0.9.0", module="mosec/__init__.py")
    write_wheel(private, "old_plugin", metadata=["Requires-Dist: mosec==0.9.0"])
    # The developer's mirror, before the second version of `leaf`.
    shutil.copytree(private, directory / "mirror")
    write_wheel(private, "leaf", "2")
    write_wheel(directory / "special", "special")
    for name in ("helper", "leaf", "special"):
        write_wheel(directory / "public", name, "9")
    write_wheel(private, "special", "9")
    for name in ("leaf", "tool"):
        write_wheel(directory / "team", name, "7")
    with Indexes(directory) as server:
        yield server
        server.shutdown()


def write(directory, files):
    for name, content in files.items():
        (directory / name).parent.mkdir(parents=True, exist_ok=True)
        (directory / name).write_bytes(content if isinstance(content, bytes) else content.encode())


class Node:
    def __init__(self, tool, cluster):
        self.tool, self.cluster = tool, cluster
        self.deployments = 0

    def mosectl(self, *arguments, status=0):
        done = self.cluster.run_mosectl(*arguments, status=status)
        assert PASSWORD not in done.stdout + done.stderr
        return done.stdout + done.stderr

    def set_secret(self, name, value):
        self.cluster.mosectl("secret", "set", name, input=value)

    def deploy(self, project, *flags, file="server.py"):
        """Returns the values of the installed modules, and the path of the environment."""
        write(project, {"server.py": SERVER})
        # With a new path, only the new revision can respond.
        self.deployments += 1
        path = f"/{self.deployments}"
        self.mosectl("deploy", project / file, "--name=app", f"--route={path}", f"--timeout={2 * TIMEOUT}s", *flags)
        reply = wait_until(lambda: self._call(path), f"a response of {path}")
        return reply["values"], Path(reply["prefix"])

    def deploy_manifest(self, project, requirements, **stage):
        stages = [{"name": "report", "worker": "server:Report", "timeout": "60s", **stage}]
        manifest = {"pipeline": "app", "timeout": "60s", "requirements": requirements, "stages": stages}
        write(project, {"pipeline.yaml": json.dumps(manifest)})
        return self.deploy(project, file="pipeline.yaml")

    def _call(self, path):
        status, _, body = fetch(self.cluster.url + path, json.dumps(MODULES).encode())
        assert status in (200, 404, 408, 503), body
        return status == 200 and json.loads(body)


@pytest.fixture(scope="module", params=["pip", "uv"])
def node(request, indexes, tmp_path_factory):
    assert UV, "uv is missing"
    home = tmp_path_factory.mktemp(request.param)
    settings = f"[global]\nindex-url = {indexes.url('private', PASSWORD)}\nextra-index-url =\nfind-links =\n"
    # If the node ignored pip.conf, uv would use this index instead of the real public one.
    write(home, {".config/pip/pip.conf": settings, ".config/uv/uv.toml": f'index-url = "{indexes.url("public")}"'})
    (home / "bin").mkdir()
    (home / "bin/mosectl").symlink_to(PROGRAMS / "mosectl")
    if request.param == "uv":
        (home / "bin/uv").symlink_to(UV)
    env = {"HOME": home, "XDG_RUNTIME_DIR": home, "PATH": home / "bin", "MOSEC_PYTHON": sys.executable}
    # Without saved bytecode, each start of pip takes seconds.
    env |= {"PYTHONPYCACHEPREFIX": tmp_path_factory.getbasetemp() / "bytecode", "PYTHONDONTWRITEBYTECODE": None}
    with Cluster(programs=home / "bin", env=env, inherit=False) as cluster:
        up = cluster.up("--agents=1", f"--data-dir={home}/data")
        yield Node(request.param, cluster)
        cluster.stop("up")
        assert PASSWORD not in up.output
    assert not any((home / ".cache" / tool).exists() for tool in ("pip", "uv"))
    assert not [path for path in indexes.requests if path.startswith("/public/")]


# pip needs several times as long as uv.
pip_is_long = pytest.mark.parametrize("node", [pytest.param("pip", marks=pytest.mark.long), "uv"], indirect=True)


@pytest.mark.long
def test_requirements_with_includes_and_a_local_wheel(node, tmp_path):
    files = {
        "requirements.txt": "-r requirements/base.txt\nvendor/local-1-py3-none-any.whl\nmosec==0.8.1  # replaced\n",
        "requirements/base.txt": "-c limits.txt\n--pre -f ../wheels\nhelper\nremote\n".encode("utf-16"),
        "requirements/limits.txt": "leaf<2\n",
    }
    write(tmp_path, files)
    write_wheel(tmp_path / "vendor", "local")
    write_wheel(tmp_path / "wheels", "remote")
    flag = f"--requirements={tmp_path}/requirements.txt"
    values, first = node.deploy(tmp_path, flag)
    assert values == {"helper": "1", "leaf": "1", "local": "1", "remote": "1"}
    if node.tool == "pip":
        return  # The rest does not depend on the installer, and pip is slow.

    write(tmp_path, {"other_code.py": ""})
    assert node.deploy(tmp_path, flag)[1] == first
    write_wheel(tmp_path / "vendor", "local", value="changed")
    assert node.deploy(tmp_path, flag)[0]["local"] == "changed"


@pytest.mark.parametrize("node", ["uv"], indirect=True)
def test_modules_have_bytecode_before_a_worker_imports_them(node, tmp_path):
    write_wheel(tmp_path / "vendor", "unused", module="unused.py")
    _, environment = node.deploy_manifest(tmp_path, ["vendor/unused-1-py3-none-any.whl"])
    assert list(Path(f"{node.cluster.env['PYTHONPYCACHEPREFIX']}{environment}").rglob("unused.*.pyc"))


@pip_is_long
def test_pyproject_with_uv_lock(node, indexes, tmp_path):
    project = tmp_path / "project"
    text = PROJECT.format(special=indexes.url("special")) + BUILD_SYSTEM
    write(project, {"pyproject.toml": text, "backend.py": BACKEND})
    write_wheel(project / "vendor", "local")
    variables = {"HOME": tmp_path, "UV_DEFAULT_INDEX": indexes.url("mirror")}
    subprocess.run([UV, "lock", "--python", sys.executable], cwd=project, env=variables, check=True)
    before = len(indexes.requests)
    values, _ = node.deploy_manifest(project, "pyproject.toml")
    assert values == PROJECT_VALUES | {"leaf": "1", "built": "plain"}
    assert not [path for path in indexes.requests[before:] if path.startswith("/mirror/")]

    write(project, {"pyproject.toml": text.replace("helper[more]>=1", "helper[more]>=2")})
    assert "run `uv lock`" in node.mosectl("plan", "-f", project, status=1)


@pip_is_long
def test_pyproject_without_a_lock_file(node, indexes, tmp_path):
    write(tmp_path, {"pyproject.toml": PROJECT.format(special=indexes.url("special"))})
    write_wheel(tmp_path / "vendor", "local")
    assert node.deploy_manifest(tmp_path, "pyproject.toml")[0] == PROJECT_VALUES | {"leaf": "2"}


@pip_is_long
@pytest.mark.parametrize("kind", ["plain", "locked", pytest.param("package", marks=pytest.mark.long)])
def test_extras_of_a_project(node, indexes, tmp_path, kind):
    extras = """
        [project.optional-dependencies]
        Web_Server = ["tool", "built[more]"]
        more = ["extra", "windows; sys_platform == 'win32'"]
        unused = ["helper"]
    """
    text = '[project]\nname = "built"\nversion = "1"\nrequires-python = ">=3.11"\ndependencies = ["leaf<2"]\n' + extras
    write(tmp_path, {"pyproject.toml": text + (BUILD_SYSTEM if kind == "package" else "")})
    expected = {"leaf": "1", "tool": "1", "extra": "1"}
    if kind == "locked":
        variables = {"HOME": node.cluster.directory, "UV_DEFAULT_INDEX": indexes.url("mirror")}
        subprocess.run([UV, "lock", "--python", sys.executable], cwd=tmp_path, env=variables, check=True)
    elif kind == "package":
        write(tmp_path, {"backend.py": BACKEND})
        expected["built"] = "plain"
    assert node.deploy_manifest(tmp_path, "pyproject.toml[web-server]")[0] == expected


@pytest.mark.parametrize("node", ["uv"], indirect=True)
def test_a_list_may_name_files_and_packages_with_dots(node, indexes, tmp_path):
    write_wheel(indexes.directory / "private", "base_txt", module="windows.py")
    write_wheel(indexes.directory / "private", "ruamel_yaml", module="remote.py")
    write(tmp_path, {"base.txt": "\ufeffleaf  # a\r\n", "more/tools.in": "tool\r\n".encode("utf-16")})
    values, _ = node.deploy_manifest(tmp_path, ["base.txt", "more/tools.in", "ruamel.yaml"])
    assert values == {"leaf": "2", "tool": "1", "remote": "1"}


@pip_is_long
def test_the_status_has_the_step_of_an_installation(node, indexes, tmp_path, monkeypatch):
    def wait_for(step):
        pattern = re.compile(rf'"last_line": ?"{step}[a-z ]* \(\d+:\d\d\)"')
        wait_until(lambda: pattern.search(node.mosectl("status", "--output=json")), step)

    may_respond, gate = threading.Event(), tmp_path / "gate"
    monkeypatch.setattr(indexes, "on_request", lambda: may_respond.wait(TIMEOUT))
    waits = f"    while not os.path.exists({str(gate)!r}):\n        __import__('time').sleep(0.05)\n    name = "
    hook = "def prepare_metadata_for_build_wheel(directory, config_settings=None):\n"
    hook += "    os.mkdir(info := f'{directory}/built-1.dist-info')\n"
    hook += "    open(f'{info}/METADATA', 'w').write('Metadata-Version: 2.1\\nName: built\\nVersion: 1\\n')\n"
    hook += "    return 'built-1.dist-info'\n"
    project = tmp_path / "project"
    write(
        project,
        {"built/pyproject.toml": BUILD_SYSTEM, "built/backend.py": BACKEND.replace("    name = ", waits) + hook},
    )
    with ThreadPoolExecutor() as threads:
        deployed = threads.submit(node.deploy_manifest, project, ["leaf", "./built"])
        try:
            wait_for("resolving")
            may_respond.set()
            wait_for("building built")
        finally:
            may_respond.set()
            gate.touch()
    assert deployed.result()[0] == {"leaf": "2", "built": "plain"}


@pip_is_long
def test_lock_file_with_hashes(node, indexes, tmp_path):
    def lock(wrong=None):
        text = "-e .\n"
        for name, version in [("helper", "1"), ("leaf", "1"), ("mosec", "0.9.0")]:
            wheel = indexes.directory / f"private/{name}-{version}-py3-none-any.whl"
            # Real packages have a hash for each of their many wheels.
            hashes = [f"{number:064x}" for number in range(20)] + ([] if name == wrong else [sha256(wheel)])
            text += " \\\n    --hash=sha256:".join([f"{name}=={version}", *hashes]) + "\n    # via -r requirements.in\n"
        write(tmp_path, {"requirements.lock": text})

    write(tmp_path, {"pyproject.toml": BUILD_SYSTEM, "backend.py": BACKEND})
    lock()
    assert node.deploy_manifest(tmp_path, "requirements.lock")[0] == {"helper": "1", "leaf": "1", "built": "plain"}
    lock(wrong="leaf")
    error = node.mosectl("deploy", tmp_path, status=1).partition(f"cannot install the requirements with {node.tool}")[2]
    assert "hash" in error.lower() and "leaf==1" in error


@pytest.mark.long
def test_changed_url_and_the_runtime_and_programs_of_the_node(node, indexes, tmp_path):
    for build in ("first", "second"):
        wheel = write_wheel(indexes.directory / "private", "remote", "0", value=build)
        requirements = [f"remote @ {indexes.url('private', PASSWORD)}/{wheel.name}", "old_plugin"]
        values, environment = node.deploy_manifest(tmp_path, requirements)
        assert values == {"remote": build}
    assert not list(environment.glob("lib/*/site-packages/mosec*"))
    assert str(environment) in subprocess.check_output([environment / "bin/pip", "debug"], text=True)
    assert "****@" in node.mosectl("describe", "app", "--output=json")
    write(tmp_path, {"pipeline.yaml": (tmp_path / "pipeline.yaml").read_text().replace("remote @", "other @")})
    assert "****@" in node.mosectl("plan", "-f", tmp_path)


@pip_is_long
def test_builds_get_the_variables_of_stages(node, tmp_path):
    write(tmp_path, {"native/pyproject.toml": BUILD_SYSTEM, "native/backend.py": BACKEND})
    for flavour in ("cpu", "cuda"):
        # The bundle stays the same, so only the variable differs.
        write(tmp_path, {".mosecignore": "pipeline.yaml"})
        assert node.deploy_manifest(tmp_path, ["./native"], env={"FLAVOUR": flavour})[0] == {"built": flavour}


@pip_is_long
def test_other_variables_do_not_install_wheels_again(node, tmp_path):
    environments = {node.deploy_manifest(tmp_path, ["leaf"], env={"FLAVOUR": flavour})[1] for flavour in "ab"}
    assert len(environments) == 1


@pytest.mark.parametrize("node", ["uv"], indirect=True)
def test_files_that_nodes_would_not_get_or_install_are_reported(node, tmp_path):
    write(tmp_path, {"app/server.py": SERVER, "app/requirements.txt": "leaf\n-r ../base.txt\n", "base.txt": ""})
    plan = ("plan", "-f", tmp_path / "app/server.py", "--name=other")
    flag = f"--requirements={tmp_path}/app/requirements.txt"
    assert f"the nodes do not install {tmp_path}/app/requirements.txt" in node.mosectl(*plan)
    assert "requirements.txt:2: the nodes do not get ../base.txt" in node.mosectl(*plan, flag, status=1)
    write(tmp_path, {"app/requirements.txt": "vendor/local-1-py3-none-any.whl", "app/.gitignore": "*.whl"})
    write_wheel(tmp_path / "app/vendor", "local")
    error = node.mosectl("deploy", tmp_path / "app/server.py", flag, "--name=ignored", "--route=/ignored", status=1)
    assert "add `!/vendor/local-1-py3-none-any.whl` to .mosecignore" in error


def descendants(pid):
    children = [file.read_text().split() for file in Path(f"/proc/{pid}/task").glob("*/children")]
    return [pid, *(found for group in children for child in group for found in descendants(child))]


def test_secrets_reach_the_installer_and_stay_out_of_arguments_and_files(node, indexes, tmp_path, monkeypatch):
    commands = []

    def record_commands():
        with contextlib.suppress(OSError):  # a process has ended
            commands.extend(Path(f"/proc/{pid}/cmdline").read_bytes() for pid in descendants(os.getpid()))

    monkeypatch.setattr(indexes, "on_request", record_commands)
    node.set_secret("index", indexes.url("team", TEAM_PASSWORD))
    node.set_secret("query", "team-password-in-a-query")
    node.set_secret("flavour", "only-for-workers")
    # The build has a requirement, for which pip starts itself again.
    files = {"pyproject.toml": BUILD_SYSTEM.replace("[]", '["tool"]'), "backend.py": BACKEND}
    write(tmp_path / "built", files)
    wheel = write_wheel(indexes.directory / "open", "remote", "7").name
    lines = ["leaf", "./built", f"remote @ {indexes.url('open')}/{wheel}?token=${{QUERY}}"]
    env = {"PIP_INDEX_URL": {"secret": "index"}, "QUERY": {"secret": "query"}, "FLAVOUR": {"secret": "flavour"}}
    values, _ = node.deploy_manifest(tmp_path, lines, env=env)
    assert values == {"leaf": "7", "built": "plain", "remote": "7"}
    assert f"/open/{wheel}?token=team-password-in-a-query" in indexes.requests
    assert any(b"install" in command for command in commands)
    assert not [command for command in commands if b"team-password" in command]
    assert not files_with(b"team-password", node.cluster.env["HOME"])
    assert b"team-password" not in node.cluster.daemons["up"].log.read_bytes()


@pip_is_long
def test_only_the_right_secret_gives_private_packages(node, indexes, tmp_path):
    node.set_secret("index", indexes.url("team"))
    node.set_secret("netrc", f"machine 127.0.0.1 login ci password {TEAM_PASSWORD}\n")
    env = {"PIP_INDEX_URL": {"secret": "index"}, "NETRC": {"secret_file": "netrc"}}
    assert node.deploy_manifest(tmp_path, ["leaf"], env=env)[0] == {"leaf": "7"}
    if node.tool == "pip":
        return  # The rest does not depend on the installer, and pip is slow.

    node.set_secret("netrc", "machine 127.0.0.1 login ci password another-password\n")
    assert "cannot install the requirements" in node.mosectl("deploy", tmp_path / "pipeline.yaml", status=1)
    assert node.deploy_manifest(tmp_path, ["leaf"])[0] == {"leaf": "2"}
