"""Tests `private_directory`, and the warning about files that several replicas write."""

import json
import os
import shutil
import subprocess
import sys
import uuid
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest
from kit import Cluster, Load, Sandbox, Service, call, wait_until

SOURCE = Path(__file__).with_name("service")
FILES = ("input.txt", "data/input.txt", "new/input.txt", "{here}/input.txt", "{temp}/input.txt")
KINDS = {
    "batches": {"worker": "scratch:Scratch"},
    "preload": {"worker": "scratch:Scratch", "preload": True},
    "connections": {"worker": "scratch:AsyncScratch", "max_concurrency": 2},
    "engine": {"engine": f"{sys.executable} scratch.py {{port}}", "max_concurrency": 1},
}
WARNING = "and so does another replica"

counts_writes = pytest.mark.skipif(
    not os.path.exists("/proc/self/io") or subprocess.getoutput("stat -fc %T /tmp") == "tmpfs",
    reason="the kernel does not count the writes to /tmp",
)


@pytest.fixture(scope="module", params=["off", "auto"])
def cluster(request, tmp_path_factory):
    with Cluster() as cluster:
        cluster.start(agents=0)
        home = tmp_path_factory.mktemp("home")
        cluster.start_agent(1, f"--isolation={request.param}", f"--data-dir={home}/data", env={"HOME": home})
        cluster.wait_until_ready()
        yield cluster


def deploy(cluster, name, **settings):
    stage = {"name": "s", "replicas": 2, "timeout": "60s"} | settings
    manifest = {"pipeline": name, "source": SOURCE, "timeout": "60s", "stages": [stage]}
    cluster.deploy(manifest | {"routes": [{"path": f"/{name}"}]})
    return f"{cluster.url}/{name}"


def assert_own_answers(url, file):
    """Returns the directories of the two replicas."""
    directories = {}

    def send(number):
        answer = call(url, {"file": file, "text": f"client {number}"})
        assert answer["text"] == f"client {number}", file
        directories[answer["pid"]] = answer["directory"]

    with ThreadPoolExecutor(4) as threads:
        wait_until(lambda: list(threads.map(send, range(12))) and len(directories) == 2, "both replicas have answered")
    return [Path(directory) for directory in directories.values()]


def clients(url, **order):
    return Load(*[lambda: call(url, {"text": "a"} | order)] * 3, pause=0.003)


@pytest.mark.parametrize("kind", KINDS)
def test_each_client_gets_its_own_file_from_a_private_directory(cluster, kind):
    url = deploy(cluster, kind, private_directory=True, **KINDS[kind])
    for file in FILES:
        directories = assert_own_answers(url, file)
    assert len(set(directories)) == 2
    assert WARNING not in cluster.mosectl("describe", kind)
    cluster.mosectl("delete", kind)
    wait_until(lambda: not any(path.exists() for path in directories), "the copies are deleted")


@counts_writes
@pytest.mark.parametrize(("kind", "by_child"), [("batches", False), ("engine", True)])
def test_only_a_file_that_several_replicas_write_is_named(cluster, kind, by_child):
    name = f"shared-{kind}"
    url = deploy(cluster, name, **KINDS[kind])
    with clients(url, file="own-{pid}.txt", by_child=by_child) as load:
        load.wait_for_responses(30)
    for file in ("input.txt", "new/other.txt"):
        expected = f'stage s (replica 1 on node agent-1, replica 2 on node agent-1) writes "{file}", {WARNING}'
        with clients(url, file=file, by_child=by_child) as load:
            load.wait_until(lambda expected=expected: expected in cluster.mosectl("status"), expected)
    assert "own-" not in cluster.mosectl("describe", name)
    assert "private_directory: true" in cluster.mosectl("logs", name)
    cluster.mosectl("delete", name)


@pytest.fixture
def project(tmp_path):
    return shutil.copytree(SOURCE, tmp_path / "project")


def test_a_script_gets_copies_of_small_files_and_links_to_the_rest(project, monkeypatch):
    (project / "weights.bin").touch()
    os.truncate(project / "weights.bin", 40 << 20)
    (project / "env").mkdir()
    (project / "env/pyvenv.cfg").touch()
    (project / "latest").symlink_to("data/input.txt")
    (project / "absolute").symlink_to(project / "data")
    (project.parent / "model.txt").write_text("beside the project")
    monkeypatch.chdir(project)
    with Service(project, project / "scratch.py") as service:
        for file in (*FILES, "latest", "absolute/input.txt"):
            copy, _ = assert_own_answers(f"{service.url}/private", file)
        assert (copy / "weights.bin").readlink() == project / "weights.bin"
        assert (copy / "env").readlink() == project / "env"
        assert (copy / "../model.txt").read_text() == "beside the project"
    assert (project / "data/input.txt").read_text() == (SOURCE / "data/input.txt").read_text()
    assert not (project / "input.txt").exists()


@pytest.mark.parametrize("start", ["..", "data", "../other"])
def test_the_directory_of_a_script_is_private_wherever_it_starts(project, monkeypatch, start):
    (project / start).mkdir(exist_ok=True)
    monkeypatch.chdir(project / start)
    with Service(project, project / "scratch.py") as service:
        for file in ("input.txt", "{here}/input.txt"):
            assert_own_answers(f"{service.url}/private", file)


@counts_writes
def test_the_file_of_a_client_is_not_taken_for_one_of_the_replicas(project, monkeypatch):
    monkeypatch.chdir(project)
    with Sandbox() as temp, Service(project, project / "scratch.py", env={"TMPDIR": temp.directory}) as service:

        def save_and_show():
            answer = call(f"{service.url}/shared", {"file": f"{{temp}}/{uuid.uuid4()}", "text": "a"})
            (project / "answer.txt").write_text(answer["text"])
            return (project / "answer.txt").read_text() is not None

        with Load(save_and_show, save_and_show) as load:
            load.wait_for_responses(25)
        with clients(f"{service.url}/shared", file="input.txt") as load:
            load.wait_until(lambda: WARNING in service.output, "the warning about a file that is really shared")
        assert "answer.txt" not in service.output


@counts_writes
@pytest.mark.parametrize("way", ["rename", "in_directory"])
def test_other_ways_to_reuse_a_name_are_found(project, monkeypatch, way):
    monkeypatch.chdir(project)
    with Service(project, project / "scratch.py") as service:
        order = json.dumps({"file": "work/input.txt", "text": "a", way: True}).encode()
        # A request fails if the other replica has deleted its directory.
        with Load(*[lambda: service.post("/shared", order)] * 3, pause=0.003) as load:
            load.wait_until(lambda: WARNING in service.output, "the warning")


@counts_writes
def test_a_script_logs_a_shared_file_in_the_temporary_directory(project, monkeypatch):
    monkeypatch.chdir(project)
    with Sandbox() as temp, Service(project, project / "scratch.py", env={"TMPDIR": temp.directory}) as service:
        with clients(f"{service.url}/shared", file="{temp}/input.txt") as load:
            load.wait_until(lambda: service.output.count(WARNING) == 2, "a warning for each replica")
        assert f"{temp.directory}/input.txt" in service.output
