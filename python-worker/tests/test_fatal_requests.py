"""Tests that one call of the real `openai` client ends few engines, and never the last one."""

import os
import signal
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import openai
import pytest
from kit import TIMEOUT, Cluster, is_running, wait_until

pytestmark = pytest.mark.slow

# The model selects the behavior. Each request adds the id of the process to the file with the name of the model.
ENGINE = """
import http.server, json, os, socket, socketserver, subprocess, sys, time
from pathlib import Path

class Handler(http.server.BaseHTTPRequestHandler):
    def do_GET(self, status=200):
        self.wfile.write(b"HTTP/1.1 %d X\\r\\ncontent-length: 2\\r\\n\\r\\n{}" % status)

    def do_POST(self):
        file = Path(json.loads(self.rfile.read(int(self.headers["content-length"])))["model"])
        with file.open("a") as output:
            print(os.getpid(), file=output)
        if file.name == "innocent":
            while not file.with_name("go").exists():
                time.sleep(0.01)
            return self.do_GET()
        if file.name == "transient":
            return self.do_GET(500 if len(file.read_text().split()) < 3 else 200)
        if file.name == "slow-exit":
            Handler.do_GET = lambda _: None
            self.connection.shutdown(socket.SHUT_RDWR)
            time.sleep(0.3)
        elif file.name in ("error", "dead-model"):
            respond = Handler.do_GET
            Handler.do_GET = lambda handler: respond(handler, 503)
            respond(self, 500)
            while file.name == "dead-model" and not file.with_name("go").exists():
                time.sleep(0.01)
        elif file.name == "child":
            subprocess.run("trap '' TERM; sleep 100 &", shell=True)
            self.do_GET()
        os._exit(1)

socketserver.ThreadingUnixStreamServer(sys.argv[1], Handler).serve_forever()
"""


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    """Two nodes with one engine each."""
    source = tmp_path_factory.mktemp("engine")
    (source / "app.py").write_text(ENGINE)
    stage = {"name": "s", "engine": "python app.py {socket}", "replicas": 2, "spread": {"by": "node"}}
    with Cluster() as cluster:
        cluster.start(agents=2)
        cluster.deploy({"pipeline": "p", "source": source, "stages": [stage]})
        yield cluster


def replicas(cluster: Cluster) -> list[Any]:
    return cluster.status()["pipelines"][0]["replicas"]


def wait_until_ready(cluster: Cluster) -> list[int]:
    """Returns the restarts of each replica."""

    def restarts() -> list[int] | None:
        ready = [each["restarts"] for each in replicas(cluster) if each["state"] == "ready" and is_running(each["pid"])]
        return ready if len(ready) == 2 else None

    return cluster.wait_until(restarts, "both engines are ready")


def chat(cluster: Cluster, file: Path) -> int:
    with openai.OpenAI(base_url=f"{cluster.url}/v1", api_key="any", timeout=TIMEOUT) as client:
        try:
            return client.chat.completions.with_raw_response.create(model=str(file), messages=[]).status_code
        except openai.APIStatusError as error:
            return error.status_code


def runs(file: Path) -> list[int]:
    return [int(pid) for pid in file.read_text().split()] if file.exists() else []


def test_fatal_request_ends_engines_of_one_node_and_fails_alone(cluster: Cluster, tmp_path: Path) -> None:
    before, innocent, fatal = wait_until_ready(cluster), tmp_path / "innocent", tmp_path / "slow-exit"
    with ThreadPoolExecutor(7) as threads:
        others = [threads.submit(chat, cluster, innocent) for _ in range(6)]
        wait_until(lambda: len(runs(innocent)) == 6, "the innocent requests run")
        cause = threads.submit(chat, cluster, fatal)
        wait_until(lambda: len(runs(fatal)) >= 2 and not is_running(runs(fatal)[1]), "two engines have ended")
        (tmp_path / "go").touch()
        assert [each.result() for each in [cause, *others]] == [503] + [200] * 6
    assert len(runs(fatal)) <= 3
    assert any(old == new for old, new in zip(before, wait_until_ready(cluster), strict=True))


def test_request_of_a_killed_engine_does_not_wait_for_the_restart(cluster: Cluster, tmp_path: Path) -> None:
    wait_until_ready(cluster)
    innocent, others = tmp_path / "innocent", []
    with ThreadPoolExecutor(32) as threads:
        while len(engines := set(runs(innocent))) < 2:
            others.append(threads.submit(chat, cluster, innocent))
            wait_until(lambda: len(runs(innocent)) == len(others), "the request runs")
        os.kill(engines.pop(), signal.SIGKILL)
        wait_until(lambda: len(runs(innocent)) > len(others), "a request runs again")
        (tmp_path / "go").touch()
        assert {each.result() for each in others} == {200}
    assert {runs(innocent)[len(others)]} == engines


def test_client_repeats_an_error_of_a_healthy_engine(cluster: Cluster, tmp_path: Path) -> None:
    wait_until_ready(cluster)
    assert (chat(cluster, tmp_path / "transient"), len(runs(tmp_path / "transient"))) == (200, 3)


@pytest.mark.parametrize("model", ["error", "dead-model"])
def test_client_does_not_repeat_a_crash_on_the_last_engine(cluster: Cluster, tmp_path: Path, model: str) -> None:
    before = wait_until_ready(cluster)
    assert (chat(cluster, tmp_path / model), len(runs(tmp_path / model))) == (500, 1)
    (tmp_path / "go").touch()
    wait_until(lambda: wait_until_ready(cluster) != before, "the engine has restarted")


def test_replica_is_not_ready_while_its_children_stop(cluster: Cluster, tmp_path: Path) -> None:
    def is_reported_before_the_restart() -> bool:
        before = wait_until_ready(cluster)
        assert chat(cluster, tmp_path / "child") == 200

        def restarts_after_a_change() -> list[int]:
            found = replicas(cluster)
            restarts = [each["restarts"] for each in found]
            return restarts if restarts != before or any(each["state"] != "ready" for each in found) else []

        return wait_until(restarts_after_a_change, "the engine has ended") == before

    # The child stays for a second, which a busy machine may miss.
    wait_until(is_reported_before_the_restart, "the replica is not ready")
