"""Model files on a node behave like those in the project, and a write reaches no other pipeline or revision."""

import hashlib
import json
import os
import random
import shutil
import signal
import sqlite3
import subprocess
import time
from contextlib import closing
from pathlib import Path

import numpy
import pytest
from kit import Cluster, Service, call
from kit.local_hub import Repo, Server
from safetensors.numpy import save_file

SCRIPT = Path(__file__).parent / "service/evaluate.py"
MIB = 1 << 20
READ = "sql(root / 'index.db', 'select name from labels')[0]"
WRITE = """sql(root / 'index.db', "update labels set name = 'dog'")"""


class Node(Cluster):
    def begin(self, *flags, **options):
        self.start(agents=0)
        self.start_agent(1, "--data-dir=data", *flags, **options)
        self.wait_until_ready()

    def serve(self, name, project, files=None, **settings):
        stage = {"name": "s", "worker": "evaluate:Evaluate", "model_files": files or {"path": "weights"}}
        stages, routes = [stage | {"timeout": "2m"} | settings], [{"path": f"/{name}"}]
        self.deploy({"pipeline": name, "timeout": "2m", "source": project, "stages": stages, "routes": routes})

    def ask(self, name, expression):
        return self.wait_until(lambda: call(f"{self.url}/{name}", expression), expression, ignore=(AssertionError,))[0]


@pytest.fixture(scope="module")
def hub():
    with Server() as storage, Server(storage) as hub:
        yield hub


@pytest.fixture(scope="module", params=["off", "auto"])
def shared_node(hub, request):
    with Node(env={"HF_ENDPOINT": hub.url, "no_proxy": "*"}, inherit=False) as node:
        node.begin(f"--isolation={request.param}")
        yield node


@pytest.fixture
def node(shared_node):
    yield shared_node
    for name in {found["name"] for found in shared_node.status()["pipelines"]}:
        shared_node.mosectl("delete", name)


@pytest.fixture
def project(tmp_path):
    (tmp_path / "project/weights").mkdir(parents=True)
    shutil.copy(SCRIPT, tmp_path / "project")
    with closing(sqlite3.connect(tmp_path / "project/weights/index.db")) as index:
        index.executescript("pragma journal_mode = wal; create table labels(name); insert into labels values('cat')")
    return tmp_path / "project"


def publish(hub, project):
    """Returns a new repository with the index, and an entry of `model_files` for each kind of source."""
    repo, content = Repo(f"team/index-{len(hub.repos)}"), (project / "weights/index.db").read_bytes()
    hub.repos[repo.name] = repo
    repo.commit({"index.db": content})
    url = {"url": f"{hub.url}/{repo.name}/resolve/main/index.db", "sha256": hashlib.sha256(content).hexdigest()}
    return repo, {"path": {"path": "weights"}, "repo": {"repo": repo.name}, "url": url}


@pytest.mark.parametrize("kind", ["path", "repo", pytest.param("url", marks=pytest.mark.long)])
def test_a_write_stays_in_its_revision(node, hub, project, kind):
    repo, entries = publish(hub, project)
    names = [f"production-{kind}", staging := f"staging-{kind}"]
    for name in names:
        node.serve(name, project, entries[kind])
    node.ask(staging, f"{WRITE}, (root / 'added').touch(), (code / 'added').touch()")
    state = f"{READ}, (root / 'added').exists(), (code / 'added').exists()"
    assert [node.ask(name, state) for name in names] == [["cat", False, False], ["dog", True, True]]

    downloads = len(repo.starts)
    node.serve(staging, project, entries[kind], env={"VERSION": "2"})
    assert node.ask(staging, state)[:2] == ["cat", False] and len(repo.starts) == downloads


@pytest.mark.long
def test_other_downloads_outlast_an_update(node, hub, project):
    entry = publish(hub, project)[1]["repo"]
    download = "(root / os.environ['HF_HUB_CACHE'] / 'unlisted')"
    node.serve("online", project, entry, env={"HF_HUB_OFFLINE": "0"})
    node.ask("online", f"{WRITE}, {download}.touch()")
    node.serve("online", project, entry, env={"HF_HUB_OFFLINE": "0", "VERSION": "2"})
    assert node.ask("online", f"{READ}, {download}.exists()") == ["cat", True]


def test_a_copy_with_a_read_only_directory_is_removed(project):
    without_privileges = ["setpriv", "--bounding-set=-all", "--inh-caps=-all"] if os.geteuid() == 0 else []
    with Node() as node:
        node.begin("--isolation=off", launcher=without_privileges)
        node.serve("unpacks", project)
        root = Path(node.ask("unpacks", "os.makedirs(root / 'a/b'), os.chmod(root / 'a', 0o500), str(root)")[-1])
        [copies] = (parent for parent in root.parents if parent.name == "copies")
        node.mosectl("delete", "unpacks")
        node.wait_until(lambda: not os.listdir(copies), "the copy is removed")


def test_loaders_programs_and_empty_directories_work(node, project):
    weights = project / "weights"
    (weights / "variables/empty").mkdir(parents=True)
    for name, mode in [("tool", 0o755), ("same", 0o644), ("twin", 0o644)]:
        (weights / name).write_text("#!/bin/sh\necho hello")
        (weights / name).chmod(mode)
    numpy.save(weights / "a.npy", numpy.arange(3))
    save_file({"a": numpy.arange(3)}, weights / "a.safetensors")
    node.serve("loaders", project)
    for expression, expected in {
        "os.popen(str(root / 'tool')).read(), os.access(root / 'same', os.X_OK)": ["hello\n", False],
        "os.listdir(root / 'variables/empty')": [],
        "__import__('numpy').load(root / 'a.npy', mmap_mode='r+').tolist()": [0, 1, 2],
        "__import__('safetensors.numpy').numpy.load_file(root / 'a.safetensors')['a'].tolist()": [0, 1, 2],
        # ONNX refuses external data with either kind of link.
        "[it.name for it in root.iterdir() if it.is_file() and (it.is_symlink() or it.stat().st_nlink > 1)]": [],
    }.items():
        assert node.ask("loaders", expression) == expected


@pytest.mark.long
def test_only_an_unused_copy_is_restored_or_removed(node, project):
    node.serve("restored", project)
    pid, root, _ = node.ask("restored", f"os.getpid(), str(root), {WRITE}")
    os.kill(pid, signal.SIGKILL)
    node.wait_until(lambda: node.ask("restored", READ) == "cat", "the original")

    node.serve("restored", project, replicas=2)
    node.wait_until(lambda: not os.path.exists(root), "the removal of the old copy")
    pid, _ = node.ask("restored", f"os.getpid(), {WRITE}")
    os.kill(pid, signal.SIGKILL)

    def has_restarted():
        replicas = [each for found in node.status()["pipelines"] for each in found["replicas"]]
        return any(each["restarts"] and each["state"] == "ready" for each in replicas)

    node.wait_until(has_restarted, "the restart")
    assert node.ask("restored", READ) == "dog"


@pytest.mark.long
def test_a_wrong_hash_costs_two_downloads_and_the_next_deployment_tries_again(node, hub, project):
    repo, entries = publish(hub, project)
    repo.faults = ["change"] * 100
    with pytest.raises(AssertionError, match="has the hash"):
        node.serve("wrong", project, entries["repo"])
    assert repo.starts == [0, 0]
    repo.faults = []
    node.serve("wrong", project, entries["repo"])


def test_standalone_servers_have_their_own_files(hub, project, tmp_path):
    repo, entries = publish(hub, project)

    def start(directory):
        return Service(directory, SCRIPT, json.dumps(entries["url"]), env={"XDG_CACHE_HOME": tmp_path, "no_proxy": "*"})

    with start(tmp_path) as first, start(project) as second:
        call(f"{first.url}/inference", WRITE)
        assert [call(f"{each.url}/inference", READ) for each in (first, second)] == [["dog"], ["cat"]]
    with start(project / "weights") as third:
        assert call(f"{third.url}/inference", READ) == ["cat"] and repo.starts == [0]


@pytest.mark.long
def test_a_revision_without_room_for_a_copy_serves_with_a_warning(project):
    launcher = [
        "unshare",
        "-rm",
        "sh",
        "-c",
        'mkdir -p data && mount -t tmpfs -o size=76m disk data && exec "$@"',
        "sh",
    ]
    if subprocess.run(["unshare", "-rm", "true"]).returncode:
        pytest.skip("needs user namespaces")
    (project / "weights/large").write_bytes(bytes(5 * MIB))
    with Node() as node:
        node.begin(launcher=launcher)
        for name in (names := ["first", "second"]):
            node.serve(name, project)
        assert ["shares its model files" in node.mosectl("logs", name) for name in names] == [False, True]
        node.ask("second", WRITE)
        assert node.ask("first", READ) == "cat"


@pytest.mark.long
def test_an_update_of_the_code_downloads_nothing_of_one_gibibyte(project):
    # The parts differ only at their start, so the file of the project can be sparse.
    with (project / "weights/large").open("w+b") as file:
        file.truncate(1024 * MIB)
        for part in range(256):
            os.pwrite(file.fileno(), random.Random(part).randbytes(1024), part * 4 * MIB)
        digest = hashlib.file_digest(file, "sha256").hexdigest()
    with Node() as node:
        node.begin()
        node.serve("large", project)
        node.ask("large", "(root / 'large').write_text('changed')")
        # A download would create a blob or write to one.
        blobs = node.directory / "data/model-files/blobs"
        before = {path: path.stat().st_ctime_ns for path in blobs.iterdir()}
        (project / "new.py").touch()
        node.serve("large", project)
        assert {path: path.stat().st_ctime_ns for path in blobs.iterdir()} == before
        checksum = "__import__('hashlib').file_digest((root / 'large').open('rb'), 'sha256').hexdigest()"
        assert node.ask("large", checksum) == digest
        start = time.monotonic()
        node.mosectl("rollout", "restart", "large")
        print(f"a new revision, which copies 1 GiB, has taken {time.monotonic() - start:.1f} s")
