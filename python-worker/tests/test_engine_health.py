"""Tests that an engine gets requests only when it can serve, and that ways around the gateway get a warning."""

import json
import random
import socket
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from kit import Cluster, Load, Service, fetch, wait_until

from mosec import Server
from mosec._engines.health import HealthRule

pytestmark = pytest.mark.slow

ENGINE = Path(__file__).with_name("loading_engine.py")
WARNING = "other hosts can bypass the gateway"
# Listens beside the engine, in a process of its own.
LISTENER = """
import socket, sys, time
host = sys.argv[1]
with socket.create_server((host, int(sys.argv[2])), family=socket.AF_INET6 if ":" in host else socket.AF_INET):
    time.sleep(600)
"""


def engine_in(state: Path, text: str) -> str:
    """Returns the command of an engine whose state is the text of this file."""
    state.write_text(text)
    return f"{sys.executable} {ENGINE} {{port}} {state}"


def script_with(command: str, **settings: object) -> str:
    return f"from mosec import Server\nserver = Server()\nserver.append_engine({command!r}, **{settings})\nserver.run()"


def manifest(directory: Path, name: str, command: str, **settings: object) -> Path:
    (path := directory / name / "pipeline.yaml").parent.mkdir(exist_ok=True)
    stage = {"name": "model", "engine": command, **settings}
    path.write_text(json.dumps({"pipeline": name, "stages": [stage], "routes": [{"path": f"/{name}"}]}))
    return path


@pytest.fixture(scope="module")
def cluster() -> Iterator[Cluster]:
    with Cluster() as cluster:
        cluster.up()
        yield cluster


@pytest.mark.parametrize(
    ("texts", "body", "is_ready"),
    [
        (["READY"], b'{"status":"READY"}', True),
        (["READY"], b"\xff NOT_READY, then READY.", True),
        (["READY"], b"NOT_READY", False),
        (["READY"], b"ALREADY", False),
        (["READY"], b"BUSY", False),
        (["READY"], b"", False),
        (["ready"], b"not-ready", False),
        (['"ready"'], b'"not ready"', False),
        (["ok", "a.b"], b"a.b", True),
        (["ok", "a.b"], b"axb", False),
        ([], b"", True),
    ],
)
def test_a_text_must_appear_as_whole_words(texts: list[str], body: bytes, is_ready: bool) -> None:
    rule = HealthRule(True, texts)
    assert (rule.problem_at_start(200, body) is None) == is_ready
    assert rule.problem_at_start(503, body) is not None


def test_any_text_is_found_between_blanks() -> None:
    generator = random.Random(1)
    for _ in range(500):
        before, text, after = ("".join(generator.choices('aé_-"\\.*[( \n', k=4)) for _ in range(3))
        assert HealthRule(True, [text]).problem_at_start(200, f"{before} {text} {after}".encode()) is None, text


@pytest.mark.parametrize(
    ("setting", "value"),
    [("health_contains", " "), ("health_contains", ["a", ""]), ("busy_status", 200), ("busy_status", 600)],
)
def test_bad_values_are_refused(setting: str, value: Any) -> None:
    with pytest.raises(AssertionError, match=f"{setting}.*expected"):
        Server().append_engine("serve {port}", **{setting: value})


def test_a_busy_engine_stays_and_a_broken_one_restarts(tmp_path: Path) -> None:
    state = tmp_path / "state"
    script = script_with(engine_in(state, "READY"), health_contains="READY", timeout=1.5)
    with Service(tmp_path, script) as service:
        state.write_text("BUSY")

        def checks() -> int:
            response = fetch(f"{service.url}/v1")
            return json.loads(response.body)["checks"] if response.status == 200 else 0

        goal = wait_until(checks, "a response") + 5
        wait_until(lambda: checks() >= goal, "further health checks")
        assert "restarting" not in service.output
        state.write_text("DEFUNCT")
        wait_until(lambda: "restarting the engine" in service.output, "the restart")
        assert "DEFUNCT" in service.output


def test_a_late_start_shows_the_body(cluster: Cluster, tmp_path: Path) -> None:
    command = engine_in(tmp_path / "state", "NOT_READY" + " " * 100_000 + "READY")
    path = manifest(tmp_path, "late", command, health_contains="READY", start_timeout="2s")
    deploy = cluster.start_mosectl("deploy", path)
    wait_until(lambda: "instead of 'READY'" in deploy.output, "the report")
    assert '{"status": "NOT_READY ' in deploy.output
    cluster.mosectl("delete", "late")


def test_deploy_shows_why_it_waits_and_ends_with_a_failed_setup(cluster: Cluster, tmp_path: Path) -> None:
    state = tmp_path / "state"
    path = manifest(tmp_path, "failed", engine_in(state, "STARTING"), health_contains="READY")
    deploy = cluster.start_mosectl("deploy", path)
    wait_until(lambda: "not ready yet" in deploy.output and "STARTING" in deploy.output, "the reason for the wait")
    state.write_text("SETUP_FAILED")
    assert "the setup has failed" in deploy.result(1)
    cluster.mosectl("delete", "failed")


def test_a_refused_request_is_sent_again(cluster: Cluster, tmp_path: Path) -> None:
    command = engine_in(tmp_path / "state", "READY")
    cluster.deploy(manifest(tmp_path, "plain", command))
    assert fetch(f"{cluster.url}/plain?1", b"a").status == 409
    cluster.deploy(manifest(tmp_path, "busy", command, busy_status=409, max_concurrency=1, attempts=1, timeout="3s"))
    body = random.Random(1).randbytes(300_000)
    response = fetch(f"{cluster.url}/busy?4", body)
    assert (response.status, response.body) == (200, body)
    response = fetch(f"{cluster.url}/busy?1000", b"a")
    assert (response.status, response.body) == (409, b"at capacity")


def test_an_update_waits_for_a_successful_request(cluster: Cluster, tmp_path: Path) -> None:
    cluster.deploy(manifest(tmp_path, "update", engine_in(tmp_path / "old", "READY")))
    path = manifest(tmp_path, "update", engine_in(tmp_path / "new", "STARTING"))
    statuses: list[int] = []
    with Load(lambda: statuses.append(fetch(f"{cluster.url}/update", b"a").status)) as load:
        load.wait_for_responses(30)
        deploy = cluster.start_mosectl("deploy", path)
        load.wait_until(lambda: "have failed" in deploy.output, "errors of the new revision")
        first = len(statuses)
        load.wait_for_responses(40)
        assert statuses[first:].count(200) >= 25
        (tmp_path / "new").write_text("READY")
        deploy.result()


def test_an_open_engine_gets_a_warning(cluster: Cluster, tmp_path: Path) -> None:
    command = engine_in(tmp_path / "state", "READY")
    cluster.deploy(manifest(tmp_path, "closed", command))
    assert WARNING not in cluster.mosectl("status")
    deploy = cluster.start_mosectl("deploy", manifest(tmp_path, "open", f"{command} 0.0.0.0"))
    deploy.result()
    for output in (deploy.output, cluster.mosectl("status")):
        assert WARNING in " ".join(output.split())
        assert "127.0.0.1" in output
    cluster.mosectl("delete", "open")


@pytest.mark.skipif(sys.platform != "linux", reason="only Linux lists the sockets of processes")
def test_a_script_warns_of_the_fixed_port_of_a_child(tmp_path: Path) -> None:
    try:
        socket.create_server(("::1", 0), family=socket.AF_INET6).close()
        host = "::"
    except OSError:
        host = "0.0.0.0"
    port = random.randrange(20_000, 30_000)
    (tmp_path / "listener.py").write_text(LISTENER)
    child = f"{sys.executable} {tmp_path / 'listener.py'} {host} {port}"
    with Service(tmp_path, script_with(f"sh -c '{child} & {engine_in(tmp_path / 'state', 'READY')}'")) as service:
        wait_until(lambda: f"port {port} of all addresses ({host})" in service.output, "the warning")
        assert service.output.count(WARNING) == 1
