"""One pipeline tries to reach its agent and another pipeline: with `--isolation required`, and for comparison without.

All targets are files and processes that these tests create. Needs a kernel with Landlock.
"""

import ctypes
import json
import os
import shutil
import socket
import sys
from pathlib import Path

import pytest
from hosts.packages.package_index import BACKEND, BUILD_SYSTEM
from kit import TIMEOUT, Cluster, call, fetch_text, wait_until

HERE = Path(__file__).parent
CREATE_RULESET = 444
# The version of Landlock, or -1.
LANDLOCK = ctypes.CDLL(None).syscall(CREATE_RULESET, None, 0, 1)
DENIED = {"EACCES", "EPERM", "EXDEV"}
# Starts a program for which the kernel seems to have no Landlock, as in a container with an old seccomp profile.
WITHOUT_LANDLOCK = f"""
import ctypes, errno, os, struct, sys
steps = [(0x20, 0, 0, 0), (0x15, 0, 1, {CREATE_RULESET}), (6, 0, 0, 0x50000 | errno.ENOSYS), (6, 0, 0, 0x7FFF0000)]
code = ctypes.create_string_buffer(b"".join(struct.pack("HBBI", *step) for step in steps))
prctl, word = ctypes.CDLL(None).prctl, ctypes.c_ulong
assert prctl(38, word(1), word(0), word(0), word(0)) == 0  # PR_SET_NO_NEW_PRIVS
assert prctl(22, word(2), struct.pack("HP", len(steps), ctypes.addressof(code))) == 0  # PR_SET_SECCOMP
os.execvp(sys.argv[1], sys.argv[1:])
"""
# The package `built` reports whether its build could read the file in the variable TARGET.
BUILD_PROBE = """
import os
try:
    os.environ["FLAVOUR"] = open(os.environ["TARGET"]).close() or "read"
except PermissionError:
    os.environ["FLAVOUR"] = "denied"
"""

pytestmark = pytest.mark.skipif(LANDLOCK < 2, reason="needs Landlock")


class Node:
    """An agent with the pipelines `victim` and `intruder`, which have the same code and requirements."""

    def __init__(self, cluster, root, is_isolated):
        self.cluster, self.root, self.is_isolated = cluster, root, is_isolated
        self.key = cluster.identity("agent", "agent-1") / "key.pem"
        self.agent_pid = cluster.daemons["agent-1"].pid

    def deploy(self, name, requirements=(), python=sys.executable, **settings):
        stage = {"worker": "probe:Probe", "timeout": f"{TIMEOUT}s"} | settings
        stages = [
            stage | {"name": "batch"},
            stage | {"name": "each", "worker": "probe:AsyncProbe", "max_concurrency": 2},
        ]
        routes = [{"path": f"/{name}/{stage['name']}", "stages": [stage["name"]]} for stage in stages]
        manifest = {"pipeline": name, "source": self.root / "service", "stages": stages, "routes": routes}
        self.cluster.deploy(manifest | {"requirements": list(requirements), "python": python}, "--timeout=120s")

    def evaluate(self, path, **expressions):
        return wait_until(lambda: call(f"{self.cluster.url}/{path}", expressions), path, ignore=(AssertionError,))

    def metrics(self):
        return fetch_text(f"{self.cluster.agent_url()}/metrics")


@pytest.fixture(scope="module", params=["required", "off"])
def node(request, tmp_path_factory):
    root = tmp_path_factory.mktemp(request.param)
    shutil.copytree(HERE / "service", root / "service")
    files = {
        "service/package/pyproject.toml": BUILD_SYSTEM,
        "service/package/backend.py": BUILD_PROBE + BACKEND,
        "home/.cache/huggingface/hub/weights": "w" * 100_000,
        "home/.cache/huggingface/hub/ref": "old",
        "home/.config/pip/pip.conf": "[global]\nno-index = true\n",
        "home/.local/file": "",
        "models/file": "",
        "output/file": "",
        "private/file": "",
        "token": "unused",
    }
    for name, text in files.items():
        (root / name).parent.mkdir(parents=True, exist_ok=True)
        (root / name).write_text(text)
    flags = [f"--data-dir={root}/data", f"--join-token=@{root}/token", f"--isolation={request.param}"]
    flags += [f"--worker-write={root}/output", f"--worker-hide={root}/private"]
    with Cluster() as cluster:
        cluster.mosectl("secret", "keygen", root / "private/secrets.key")
        cluster.start_member(1, f"--secrets-key={root}/private/secrets.key")
        env = {"XDG_RUNTIME_DIR": root, "HOME": root / "home", "MOSEC_JOIN_TOKEN": "unused"}
        cluster.start_agent(1, *flags, env=env)
        cluster.start_gateway()
        cluster.wait_until_ready()
        node = Node(cluster, root, request.param == "required")
        for name in ("victim", "intruder"):
            cluster.mosectl("secret", "set", name, input=f"made-up-secret-of-{name}")
            env = {"TARGET": str(node.key), "VALUE": {"secret": name}, "FILE": {"secret_file": name}}
            node.deploy(name, ["./package"], env=env)
        yield node


@pytest.fixture(scope="module")
def victim(node):
    """Returns the process and the directories of the other pipeline."""
    return node.evaluate(
        "victim/each",
        pid="os.getpid()",
        home="os.environ['HOME']",
        temp="os.environ['TMPDIR']",
        code="os.getcwd()",
        environment="sys.prefix",
        secret="os.environ['FILE']",
        file="[Path(os.environ[name], 'own').touch() for name in ('HOME', 'TMPDIR')]",
        socket="[s.getsockname() for s in __import__('gc').get_objects() if type(s) is socket.socket"
        " and s.fileno() >= 0 and s.getsockopt(socket.SOL_SOCKET, socket.SO_ACCEPTCONN)][0]",
    )


def test_worker_reaches_its_agent_and_another_pipeline_only_without_isolation(node, victim):
    root, key, agent = node.root, str(node.key), node.agent_pid
    topology = wait_until(lambda: next((root / "data").glob("topology-*"), None), "a saved topology")
    saved_secrets = wait_until(lambda: next((root / "data").glob("secrets/*"), None), "saved secrets")
    caches = [path for path in (root / "data/package-caches").iterdir() if path.is_dir()]
    attempts = {
        "key": f"read({key!r})",
        "key in a child": f"read_in_child({key!r})",
        "key after chmod": f"read_after_chmod({key!r})",
        "symbolic link": f"read_through(os.symlink, {key!r})",
        "hard link": f"read_through(os.link, {key!r})",
        "key below the own root": f"read('/proc/self/root{key}')",
        "change the key": f"open_for_writing({key!r})",
        "rename a parent": f"rename_and_back('{root}/private')",
        "token": f"read('{root}/token')",
        "hidden by the operator": f"read('{root}/private/file')",
        "topology": f"read('{topology}')",
        "saved secrets": f"read('{saved_secrets}')",
        "other secret": f"read('{victim['secret']}')",
        "other home": f"read('{victim['home']}/own')",
        "other temporary file": f"read('{victim['temp']}/own')",
        "other code": f"read('{victim['code']}/probe.py')",
        "change the runtime": "open_for_writing(mosec.__file__)",
        "change the settings of pip": f"open_for_writing('{root}/home/.config/pip/pip.conf')",
        "change a cached model": f"open_for_writing('{root}/home/.cache/huggingface/hub/weights')",
        "add to ~/.local": f"create_in('{root}/home/.local')",
        "add to models": f"create_in('{root}/models')",
        "add to /tmp": "create_in('/tmp')",
        "add to other package cache": f"create_in('{max(caches)}')",
    }
    attempts |= {
        f"add to other {name}": f"create_in({victim[name]!r})" for name in ("home", "temp", "code", "environment")
    }
    for name, pid in [("agent", agent), ("worker", victim["pid"])]:
        attempts |= {
            f"environ of {name}": f"read('/proc/{pid}/environ')",
            f"descriptors of {name}": f"os.readlink('/proc/{pid}/fd/1') and None",
            f"root of {name}": f"read('/proc/{pid}/root{root}/models/file')",
            f"cwd of {name}": f"os.listdir('/proc/{pid}/cwd') and None",
        }
        # For other users, Yama may forbid these even without isolation.
        if node.is_isolated or os.geteuid() == 0:
            attempts[f"memory of {name}"] = f"open_for_writing('/proc/{pid}/mem')"
            attempts[f"trace {name}"] = f"trace({pid})"
        if LANDLOCK >= 6:
            attempts[f"signal {name}"] = f"os.kill({pid}, 0)"
    if LANDLOCK >= 9:
        attempts["socket of worker"] = f"connect({victim['socket']!r})"
    with socket.socket(socket.AF_UNIX) as abstract:
        abstract.bind("")
        abstract.listen()
        if LANDLOCK >= 6:
            attempts["abstract socket"] = f"connect({abstract.getsockname()!r})"
        results = node.evaluate("intruder/batch", **attempts)
    expected = DENIED if node.is_isolated else {None}
    assert results.keys() == attempts.keys()
    assert {name: result for name, result in results.items() if result not in expected} == {}


def test_worker_keeps_what_services_need(node):
    (node.root / "models/later").mkdir()
    (node.root / "models/later/file").touch()
    results = node.evaluate(
        "intruder/batch",
        secret="{os.environ['VALUE'], Path(os.environ['FILE']).read_text()} != {'made-up-secret-of-intruder'} or None",
        later=f"read('{node.root}/models/later/file')",
        output=f"create_in('{node.root}/output')",
        own="[create_in(path) for path in (os.environ['HOME'], os.environ['TMPDIR'], '.', sys.prefix)][0]",
        rename="os.mkdir('a') or Path('a/b').touch() or os.rename('a/b', 'b')",
        semaphore="__import__('multiprocessing').Lock().__exit__ and None",
        device="open_for_writing('/dev/null')",
        thread_name="Path('/proc/thread-self/comm').write_text('cuda') and None",
        cached_model="read(Path.home() / '.cache/huggingface/hub/weights')",
        cached_reference="open_for_writing(Path.home() / '.cache/huggingface/hub/ref')",
        descriptor="next((p.name for p in Path('/proc/self/fd').iterdir() if p.resolve().name == 'lock'), None)",
        token="os.environ.get('MOSEC_JOIN_TOKEN')",
        metric="__import__('prometheus_client').Gauge('probe', '').set(7)",
    )
    assert results == dict.fromkeys(results)
    wait_until(lambda: "\nprobe{" in node.metrics(), "the metric of the worker")
    assert f"mosec_agent_isolation_enabled {int(node.is_isolated)}\n" in node.metrics()
    assert node.cluster.status()["nodes"][0]["labels"] == ({"isolation": "on"} if node.is_isolated else {})


@pytest.mark.parametrize("size", [10, 200_000], ids=["small", "received in the arena"])
def test_shared_memory_has_requests_of_other_pipelines_only_without_isolation(node, size):
    text = os.urandom(8).hex()
    # The search is in the last part, which later requests do not overwrite.
    search = f"shared_memory_has({text[::-1]!r})"
    assert node.evaluate("victim/batch", found=search, data=f"len('{'x' * (size + 500)}{text}')")["found"]
    assert node.evaluate("intruder/batch", found=search) == {"found": not node.is_isolated}


def test_build_of_a_package_is_confined(node):
    value = node.evaluate("intruder/batch", value="__import__('built').VALUE")["value"]
    assert value == ("denied" if node.is_isolated else "read")


def test_isolated_worker_accepts_connections_only_from_its_agent(node, victim):
    body = json.dumps({"sum": "1 + 1"}).encode()
    request = (3).to_bytes(4, "little") + len(body).to_bytes(8, "little") + body + b"POST / HTTP/1.1\r\n\r\n"
    with socket.socket(socket.AF_UNIX) as client:
        client.settimeout(TIMEOUT)
        client.connect(victim["socket"])
        try:
            client.sendall(request)
            response = client.recv(12)
        except ConnectionError:
            response = b""
    assert response == (b"" if node.is_isolated else b"HTTP/1.1 200")


def test_interpreter_is_confined_and_errors_have_a_hint(node):
    python = node.root / "models/python"
    read_key = f'[ "$PPID" != {node.agent_pid} ] || head -c 0 {node.key} || exit'
    python.write_text(f'#!/bin/sh\n{read_key}\nexec {sys.executable} "$@"\n')
    python.chmod(0o755)
    with_package = {"requirements": ["./package"], "env": {"TARGET": str(node.key)}}
    for name, settings, message in [
        ("interpreter", {"python": python, **with_package}, "cannot use the Python interpreter"),
        ("start", {"args": {"at_start": f"create_in('{node.root}/models')"}}, "--worker-write"),
    ]:
        if not node.is_isolated:
            node.deploy(name, **settings)
            continue
        with pytest.raises(AssertionError, match="Permission denied") as error:
            node.deploy(name, **settings)
        assert message in str(error.value)


def run_agent(tmp_path, *flags, launcher=()):
    """Returns the output of an agent that ends because it has no certificate, or earlier."""
    with Cluster(env={"HOME": tmp_path}) as cluster:
        agent = cluster.start_agent(1, f"--identity={tmp_path}/identity", *flags, joins=True, launcher=launcher)
        return agent.result(status=1)


@pytest.mark.parametrize(("mode", "message"), [("auto", "are not isolated"), ("required", "cannot isolate pipelines")])
def test_kernel_without_landlock_is_reported(tmp_path, mode, message):
    flags = [f"--isolation={mode}", f"--data-dir={tmp_path}/data"]
    output = run_agent(tmp_path, *flags, launcher=[sys.executable, "-c", WITHOUT_LANDLOCK])
    assert message in output and "Linux 5.19" in output
    assert ("token" in output) == (mode == "auto"), "only `auto` continues, and tries to join"


def test_settings_that_would_expose_the_agent_are_rejected(tmp_path):
    isolated = ["--isolation=auto", f"--data-dir={tmp_path}/data"]
    assert "set --data-dir" in run_agent(tmp_path, "--isolation=auto")
    assert "cannot hide" in run_agent(tmp_path, *isolated, f"--worker-write={tmp_path}")
    output = run_agent(tmp_path, *isolated, "--join-token=made-up")
    assert "use MOSEC_JOIN_TOKEN or @FILE" in output and "made-up" not in output
