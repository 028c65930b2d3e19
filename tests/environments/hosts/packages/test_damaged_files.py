"""Damages the code, the packages and the model files of an isolated node. Needs uv and micromamba."""

import contextlib
import hashlib
import os
import shutil
import signal
import sqlite3
import sys
from pathlib import Path

import pytest
from conda_channel import Channel
from conda_node import LOCAL, Node
from kit.local_hub import Repo, Server
from kit.process import is_running
from package_index import Indexes, write_wheel

WORKER = """
import os, pathlib
import probe
from helpers.numbers import NUMBER

class Model(probe.Probe):
    def __init__(self):
        assert not os.path.exists(os.environ["HOME"] + "/outage"), "a service is down"
        assert len(pathlib.Path("table.txt").read_text()) >= 10
        # A program may change its code once.
        if not os.path.exists("patched"):
            pathlib.Path("patch.py").write_text("VALUE = 'patched'")
            pathlib.Path("patched").touch()
"""
FILES = {
    "model.py": WORKER,
    "helpers/numbers.py": "NUMBER = 1234",
    "patch.py": "VALUE = 'shipped'",
    "table.txt": "0123456789",
    "labels.txt": "cat dog",
    "state.txt": "shipped",
}


class DamagedNode(Node):
    def manifest(self, name="app", stage=None, **settings):
        path = super().manifest(name, stage, **settings)
        path.write_text(path.read_text().replace("probe:Probe", "model:Model"))
        return path

    def expect(self, expression, expected):
        self.wait_until(
            lambda: self.ask(expression) == expected, f"{expression} is {expected}", ignore=(AssertionError,)
        )

    def kill_worker(self):
        os.kill(pid := self.ask("os.getpid()"), signal.SIGKILL)
        self.wait_until(lambda: not is_running(pid), "the end of the worker")

    def count(self, text):
        return self.daemons["agent-1"].output.count(text)

    def fail_starts(self):
        """Lets starts fail for a reason other than their files, until the trial and another start have failed."""
        (flag := Path(self.ask("os.environ['HOME']")) / "outage").touch()
        expected = self.count("worker cannot start") + 4
        self.kill_worker()
        self.wait_until(lambda: self.count("worker cannot start") >= expected, "failed starts")
        flag.unlink()

    def restart(self, damage, is_killed=False):
        """Calls `damage` while the agent does not run."""
        (self.kill if is_killed else self.stop)("agent-1")
        damage()
        self.start_isolated_agent()


@pytest.fixture
def node():
    with DamagedNode() as node:
        yield node


@pytest.fixture
def index(tmp_path):
    with Indexes(tmp_path) as index:
        yield index
        index.shutdown()


def set_up(node, tools=(), **settings):
    node.set_up(tools)
    for name, text in FILES.items():
        node.write(name, text)
    if "conda" in settings:
        Channel(node.directory / "channels/conda-forge").add_python()
        (node.home / ".condarc").write_text(f"channel_alias: file://{node.directory}/channels\n")
    node.serve(**settings)


def rot(path, old, new):
    """Changes a file as a faulty disk does, without a trace in its size or time."""
    found = path.stat()
    path.write_bytes(path.read_bytes().replace(old, new))
    os.utime(path, ns=(found.st_atime_ns, found.st_mtime_ns))


def zero(path):
    path.write_bytes(bytes(path.stat().st_size))


DAMAGE = {
    "truncated": lambda path: os.truncate(path, path.stat().st_size // 2),
    "zeroed": zero,
    "rotten": lambda path: rot(path, b"=", b"?"),
    "deleted": Path.unlink,
    "unreadable": lambda path: path.chmod(0),
}


def test_a_program_keeps_what_it_has_changed_while_it_served(node):
    with contextlib.closing(sqlite3.connect(node.directory / "data.db")) as database:
        database.execute("create table items as select 'shipped' as name")
    node.set_up(["uv"])
    shutil.copy(node.directory / "data.db", node.project)
    for name, text in (FILES | {"plugin.py": "VALUE = 1", "seed.txt": "import me", "log.txt": "old"}).items():
        node.write(name, text)
    node.serve(requirements=[LOCAL])
    changes = [
        "load('sqlite3').connect('data.db', isolation_level=None).execute('update items set name = 7').rowcount",
        "open('state.txt', 'w').write('own')",
        "open('log.txt', 'w').close()",
        "os.remove('seed.txt')",
        "open('plugin.py', 'w').write('VALUE = 22')",
        "open(util.find_spec('local').origin, 'w').write('VALUE = 333')",
        "open(os.path.dirname(util.find_spec('local').origin) + '/added.py', 'w').write('VALUE = 4')",
    ]
    node.ask(f"[{', '.join(changes)}]")
    state = """[
        load('sqlite3').connect('data.db').execute('select name from items').fetchone()[0],
        open('state.txt').read(), open('log.txt').read(), os.path.exists('seed.txt'),
        *(load(name).VALUE for name in ('patch', 'plugin', 'local', 'added')),
    ]"""
    expected = [7, "own", "", False, "patched", 22, 333, 4]
    node.fail_starts()
    node.expect(state, expected)
    assert node.count("for a trial") == 2

    for is_killed in (False, True):
        node.restart(lambda: None, is_killed)
        node.expect(state, expected)
    # A start has succeeded with these changes, so they are beyond doubt.
    node.fail_starts()
    node.expect(state, expected)
    assert node.count("bundle fetched") == node.count("creating a Python environment") == 0


@pytest.mark.long
@pytest.mark.parametrize("kind", DAMAGE)
def test_files_that_are_damaged_beside_a_worker_are_repaired_for_a_new_revision(node, kind):
    # The first stage starts in spite of the damage.
    stages = [{"name": "a", "worker": "model:Model"}, {"name": "b", "worker": "needs:Echo", "replicas": 2}]
    node.set_up(["uv"])
    echo = "class Echo(mosec.Worker):\n    def forward(self, data):\n        return data or [NUMBER, VALUE]\n"
    node.write("needs.py", f"import mosec\nfrom local import VALUE\nfrom own import NUMBER\n{echo}")
    node.write("model.py", "from probe import Probe as Model")
    node.write("own.py", "NUMBER = 1234")
    node.serve(requirements=[LOCAL], stages=stages)
    for module in ("own", "local"):
        path = Path(node.ask(f"util.find_spec({module!r}).origin"))
        shutil.rmtree(path.with_name("__pycache__"), ignore_errors=True)
        DAMAGE[kind](path)
        node.mosectl("rollout", "restart", "app")
        assert node.ask("0") == [1234, "1"]


@pytest.mark.long
def test_a_program_that_patches_a_package_and_fails_causes_one_more_installation(node):
    node.set_up(["uv"])
    start = "import local; open(local.__file__, 'a').write('# patched'); raise RuntimeError('a bug')"
    node.write("model.py", f"import probe\nclass Model(probe.Probe):\n    def __init__(self):\n        {start}\n")
    for _ in range(2):
        assert "a bug" in node.serve(requirements=[LOCAL], status=1)
    assert node.count("creating a Python environment") == 2 and node.count("bundle fetched") == 1


@pytest.mark.long
def test_directories_without_an_inventory_keep_their_changes_and_are_repaired(node):
    set_up(node, ["uv"], requirements=[LOCAL])
    prefix, root = map(Path, node.ask("sys.prefix, os.getcwd()"))
    module = Path(node.ask("load('local').__file__"))
    node.ask("open('state.txt', 'w').write('own')")

    def write_as_earlier_release():
        for directory in (prefix, root):
            Path(f"{directory}.complete").write_text("")
            Path(f"{directory}.idle").unlink(missing_ok=True)

    node.restart(write_as_earlier_release)
    state = "open('state.txt').read(), load('patch').VALUE, load('local').VALUE"
    node.expect(state, ["own", "patched", "1"])
    node.wait_until(Path(f"{prefix}.complete").read_text, "an inventory")
    node.fail_starts()
    node.expect(state, ["own", "patched", "1"])
    assert node.count("creating a Python environment") == 0
    node.restart(lambda: (zero(module), zero(root / "model.py")))
    node.expect(state, ["own", "patched", "1"])


@pytest.mark.long
def test_links_and_pipes_are_not_followed_and_a_locked_directory_is_repaired(node):
    set_up(node)
    root, outside = Path(node.ask("os.getcwd()")), node.directory / "outside"
    outside.mkdir()
    (outside / "numbers.py").write_text("secret")
    node.restart(lambda: [path.chmod(0) for path in (root / "helpers", root)])
    node.expect("load('model').NUMBER", 1234)
    node.ask("load('shutil').rmtree('helpers'), os.remove('table.txt'), os.remove('labels.txt')")
    node.ask(f"os.symlink('{outside}', 'helpers'), os.mkfifo('labels.txt')")
    node.kill_worker()
    node.wait_until(lambda: node.count("worker cannot start") >= 4, "failed starts")
    assert node.count("cannot restore a file") == 1
    assert [path.read_text() for path in outside.iterdir()] == ["secret"] and (root / "labels.txt").is_fifo()


def test_damaged_code_is_fetched_again_and_the_changes_of_the_program_stay(node):
    set_up(node)
    root = Path(node.ask("os.getcwd()"))
    node.ask("open('state.txt', 'w').write('own'), open('new.txt', 'w').write('own')")
    texts = "*(open(f'{name}.txt').read() for name in ('table', 'labels', 'state', 'new'))"
    state = f"[load('model').NUMBER, load('patch').VALUE, {texts}]"
    expected = [1234, "patched", "0123456789", "cat dog", "own", "own"]

    def damage_while_stopped():
        (root / "model.py").write_text("")
        (root / "labels.txt").write_text("dog cat")
        shutil.rmtree(root / "helpers")

    node.restart(damage_while_stopped)
    node.expect(state, expected)
    assert "was damaged on this node" in node.mosectl("logs", "app")

    rot(root / "helpers/numbers.py", b"1234", b"4321")
    shutil.rmtree(root / "helpers/__pycache__", ignore_errors=True)
    node.kill_worker()
    node.expect(state, expected)

    # The worker starts with this file, but it has only lost its end.
    node.restart(lambda: os.truncate(root / "labels.txt", 3), is_killed=True)
    node.expect(state, expected)

    # Only failed starts show that the program has not removed this file.
    node.restart((root / "table.txt").unlink, is_killed=True)
    node.expect(state, expected)

    node.ask("open('labels.txt', 'w').write('own')")
    node.restart(lambda: None, is_killed=True)
    node.expect("open('labels.txt').read()", "own")
    node.ask("os.remove('labels.txt')")
    node.kill_worker()
    node.wait_until(lambda: '"labels.txt" has changed on this node' in node.mosectl("logs", "app"), "a message")
    node.wait_until(lambda: '"labels.txt" has changed on this node' in node.mosectl("status"), "a warning")


def test_edited_code_is_named_after_each_start_unlike_the_patch_of_the_program(node):
    set_up(node)
    root = Path(node.ask("os.getcwd()"))
    node.wait_until(lambda: '"changed"' in Path(f"{root}.complete").read_text(), "the record of the start")
    (root / "helpers/numbers.py").write_text("NUMBER = 12345")
    for restart in (node.kill_worker, node.kill_worker, lambda: node.restart(lambda: None)):
        restart()
        node.expect("load('model').NUMBER", 12345)
        pid = node.ask("os.getpid()")

        def is_named(pid=pid):
            status = node.mosectl("status")
            return str(pid) in status and '"helpers/numbers.py" has changed on this node' in status

        node.wait_until(is_named, "a warning about the new process")


@pytest.mark.long
def test_damaged_bytecode_and_a_lost_inventory_are_repaired_after_a_failed_start(node):
    set_up(node)
    root = Path(node.ask("os.getcwd()"))
    bytecode = root / node.ask("load('py_compile').compile('model.py')")
    node.restart(lambda: bytecode.write_bytes(bytecode.read_bytes()[:40]))
    node.expect("load('model').NUMBER", 1234)
    node.restart(lambda: [path.write_text("") for path in (root / "model.py", Path(f"{root}.complete"))])
    node.expect("load('model').NUMBER", 1234)


@pytest.mark.long
def test_a_worker_starts_without_the_control_plane_if_it_does_not_need_the_damaged_file(node):
    set_up(node)
    rot(labels := Path(node.ask("os.getcwd()")) / "labels.txt", b"cat", b"rat")
    node.stop("member-1")
    node.kill_worker()
    node.expect("load('model').NUMBER", 1234)
    node.start_member()
    node.wait_until_ready()
    node.kill_worker()
    node.wait_until(lambda: labels.read_text() == "cat dog", "the repair", ignore=(OSError,))


@pytest.mark.parametrize(
    "tool", ["uv", *(pytest.param(tool, marks=pytest.mark.long) for tool in ("pip", "micromamba"))]
)
def test_a_damaged_environment_is_replaced_beside_its_running_workers(node, tool):
    settings = {"requirements": [LOCAL]} | ({"conda": ["python"]} if tool == "micromamba" else {})
    set_up(node, {"uv": ["uv"], "pip": [], "micromamba": ["uv", "micromamba"]}[tool], **settings)
    module = Path(node.ask("load('local').__file__"))
    node.kill_worker()
    node.expect("load('local').__file__", str(module))

    zero(module)
    node.mosectl("rollout", "restart", "app")
    assert node.ask("load('local').VALUE") == "1" and module.exists()

    prefix = Path(node.ask("sys.prefix"))
    node.restart((prefix / "bin/python").unlink)
    node.expect("load('local').VALUE", "1")


@pytest.mark.parametrize(
    ("tool", "kind"),
    [
        pytest.param(tool, kind, marks=[] if (tool, kind) == ("uv", "rotten") else pytest.mark.long)
        for tool in ("uv", "micromamba")
        for kind in DAMAGE
    ],
)
def test_damage_in_the_cache_of_an_installer_reaches_no_new_environment(node, index, tool, kind):
    node.env |= {"UV_DEFAULT_INDEX": index.url("public"), "no_proxy": "*"}
    node.set_up(["uv", "micromamba"])
    node.write("model.py", "from probe import Probe as Model")
    channel = Channel(node.directory / "channels/conda-forge")
    channel.add_python()
    site = f"lib/python3.{sys.version_info.minor}/site-packages"
    channel.add("shared", "1", {f"{site}/shared.py": "VALUE = '1'\n"})
    (node.home / ".condarc").write_text(f"channel_alias: file://{node.directory}/channels\n")
    write_wheel(index.directory / "public", "shared")

    def serve(version):
        other = f"./{write_wheel(node.project, 'other', version).name}"
        node.serve(
            **{"requirements": ["shared", other]}
            if tool == "uv"
            else {"conda": ["python", "shared"], "requirements": [other]}
        )
        assert node.ask("load('shared').VALUE, load('other').VALUE") == ["1", version]

    serve("1")
    serve("2")
    assert node.count("not using a cache") == 0
    [cached] = next(node.home.rglob("package-caches")).rglob("shared.py")
    DAMAGE[kind](cached)
    serve("3")
    assert node.count("not using a cache") == 1


@pytest.mark.parametrize(
    ("source", "kind"),
    [
        pytest.param(source, kind, marks=[] if (source, kind) == ("url", "rotten") else pytest.mark.long)
        for source in ("path", "url", "repo")
        for kind in DAMAGE
    ],
)
def test_damaged_weights_are_fetched_again(node, source, kind):
    content, weights = "01234=6789", "open(os.environ['MOSEC_MODEL_DIR'] + '/model.bin').read()"
    check = f"        assert {weights} == {content!r}\n"
    with Server() as hub:
        repo = hub.repos["a/b"] = Repo("a/b")
        repo.commit({"model.bin": content.encode()})
        node.env |= {"HF_ENDPOINT": hub.url, "no_proxy": "*"}
        node.set_up(())
        node.write("weights/model.bin", content)
        node.write("model.py", f"import os, probe\nclass Model(probe.Probe):\n    def __init__(self):\n{check}")
        digest = hashlib.sha256(content.encode()).hexdigest()
        url = {"url": f"{hub.url}/a/b/resolve/main/model.bin", "sha256": digest}
        node.serve(stage={"model_files": {"path": {"path": "weights"}, "url": url, "repo": {"repo": "a/b"}}[source]})

        def damage():
            paths = list(next(node.home.rglob("model-files")).rglob("model.bin"))
            assert paths
            for path in paths:
                DAMAGE[kind](path)

        node.restart(damage)
        node.expect(weights, content)
        if kind == "unreadable":
            node.restart(lambda: [path.chmod(0) for path in list(node.home.rglob("snapshots"))])
            node.expect(weights, content)
        damage()
        node.mosectl("rollout", "restart", "app")
        assert node.ask(weights) == content


@pytest.mark.long
def test_failed_starts_need_no_server_for_intact_weights_and_keep_what_the_program_has_added(node):
    converted = "os.environ['MOSEC_MODEL_DIR'] + '/converted'"
    with Server() as hub:
        repo = hub.repos["a/b"] = Repo("a/b")
        repo.commit({"model.bin": b"1"})
        node.env |= {"no_proxy": "*"}
        url = {"url": f"{hub.url}/a/b/resolve/main/model.bin", "sha256": hashlib.sha256(b"1").hexdigest()}
        set_up(node, stage={"model_files": url})
    node.ask(f"open({converted}, 'w').write('own')")
    node.fail_starts()
    node.expect(f"open({converted}).read()", "own")
