"""Tests WebSockets of workers in a cluster, during failures and updates."""

import contextlib
import json
import os
import signal
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import pytest
from calls.sockets import ask, close_code, connect, count, handshake
from calls.support import Hold, Pipeline, on_node
from kit import TIMEOUT, Cluster, wait_until
from websockets.exceptions import ConnectionClosed

SOURCE = str(Path(__file__).with_name("socket_service"))
ECHO = {"name": "echo", "worker": "live:Echo"}
TOTAL = {"name": "total", "worker": "live:Total", "calls": {"add": "add"}}
SUM = {"name": "add", "worker": "live:Sum", "max_batch_size": 32}


def deploy(cluster: Cluster, name: str, *stages: Any, **settings: Any) -> Pipeline:
    pipeline = Pipeline(cluster, name)
    cluster.deploy(pipeline.manifest(*stages, source=SOURCE, **settings))
    wait_until(lambda: handshake(pipeline.url) == 101, "a first connection")
    return pipeline


def add_to_all(sockets: list[Any], **fields: Any) -> None:
    for number, socket in enumerate(sockets):
        socket.send(json.dumps({"n": number} | fields, default=str))


def check_totals(sockets: list[Any], rounds: int) -> int:
    """Returns the size of the largest batch."""
    results = [json.loads(socket.recv(TIMEOUT)) for socket in sockets]
    assert [result["total"] for result in results] == [number * rounds for number in range(len(sockets))]
    return max(result["batch"] for result in results)


def test_clients_share_batches_and_keep_their_totals_if_the_callee_dies(shared_cluster: Cluster, hold: Hold) -> None:
    pipeline = deploy(shared_cluster, "totals", TOTAL | on_node(2), SUM | on_node(1) | {"max_wait": "1s"})
    with contextlib.ExitStack() as stack:
        sockets, batches = [stack.enter_context(connect(pipeline.url)) for _ in range(32)], []
        for rounds in range(1, 6):
            add_to_all(sockets, **({"hold": hold} if rounds == 3 else {}))
            if rounds == 3:
                os.kill(hold.wait_for_process(), signal.SIGKILL)
                hold.release()
            batches.append(check_totals(sockets, rounds))
        assert min(max(batches[:2]), max(batches[3:])) > 16


def test_only_the_processes_on_its_path_break_a_connection(cluster: Cluster, hold: Hold) -> None:
    cluster.start_gateway(2)
    cluster.start_agent(3)
    cluster.wait_until_ready()
    apart = {"replicas": 2, "anti_affinity": "total", "spread": {"by": "node", "max": 1}}
    pipeline = deploy(cluster, "path", TOTAL | on_node(2), SUM | apart)
    with connect(pipeline.url) as socket:
        assert ask(socket, {"n": 1})["total"] == 1
        socket.send(json.dumps({"n": 2, "hold": str(hold)}))
        cluster.kill(pipeline.ready("add")[hold.wait_for_process()])
        hold.release()
        assert (result := json.loads(socket.recv(TIMEOUT)))["total"] == 3
        os.kill(result["pid"], signal.SIGKILL)
        assert close_code(socket) == 1006
    for url, process in ((f"{cluster.urls[1]}/path", "gateway-2"), (pipeline.url, "agent-2")):
        wait_until(lambda url=url: handshake(url) == 101, "the next worker")
        with connect(url) as socket:
            assert ask(socket, {"n": 1})["total"] == 1
            cluster.kill(process)
            assert close_code(socket) == 1006
    assert count(cluster.url, 503) >= 2


def test_a_connection_keeps_its_revision_during_an_update(shared_cluster: Cluster) -> None:
    pipeline = deploy(shared_cluster, "update", TOTAL, SUM)
    with connect(pipeline.url) as old:
        ask(old, {"n": 1})
        deploy(shared_cluster, "update", TOTAL, SUM, revision="new")
        with connect(pipeline.url) as new:
            results = [ask(socket, {"n": 1}) for socket in (old, new)]
        assert [(each["revision"], each["total"]) for each in results] == [("old", 2), ("new", 1)]


@pytest.mark.parametrize("cause", ["update", pytest.param("turn", marks=pytest.mark.long)])
def test_a_client_that_keeps_sending_gets_1012_after_the_drain_timeout(shared_cluster: Cluster, cause: str) -> None:
    stages, settings = (TOTAL | on_node(2), SUM | on_node(1)), {"drain_timeout": "1s"}
    if cause == "turn":
        stages, settings = (TOTAL, SUM | {"gpus": 1}), settings | {"idle_timeout": "1h"}
    pipeline = deploy(shared_cluster, f"drain-{cause}", *stages, **settings)
    with connect(pipeline.url) as socket, ThreadPoolExecutor() as threads:
        name = pipeline.name if cause == "update" else "rival"
        deployed = threads.submit(deploy, shared_cluster, name, *stages, revision="new", **settings)
        with contextlib.suppress(ConnectionClosed):
            while ask(socket, {"n": 1})["total"] < 10_000:
                pass
        assert close_code(socket) == 1012
        deployed.result()


def test_a_connection_starts_its_pipeline_and_has_a_place_until_it_ends(shared_cluster: Cluster) -> None:
    pipeline = deploy(shared_cluster, "idle", ECHO | {"max_concurrency": 1}, idle_timeout="1s")
    wait_until(lambda: not pipeline.ready("echo"), "the stop")
    with ThreadPoolExecutor() as threads:
        with connect(pipeline.url) as socket:
            second = threads.submit(handshake, pipeline.url)
            with pytest.raises(TimeoutError):
                second.result(2)
            assert ask(socket, "describe")["pid"] in pipeline.ready("echo")
        assert second.result() == 101


@pytest.mark.parametrize(("command", "status"), [("fail", 1), ("invalid", 0)])
def test_only_1011_fails_a_rollout(shared_cluster: Cluster, command: str, status: int) -> None:
    pipeline = deploy(shared_cluster, command, ECHO)
    canary, thresholds = {"weight": "50%", "auto_promote": True}, {"max_error_rate": "10%", "min_requests": 5}
    rollout = {"min_healthy_time": "2s", "canary": canary, "thresholds": thresholds}
    manifest = pipeline.manifest(ECHO | {"env": {"COMMAND": command}}, source=SOURCE, rollout=rollout)
    with ThreadPoolExecutor() as threads:
        deployed = threads.submit(shared_cluster.deploy, manifest, status=status)

        def use() -> bool:
            with connect(pipeline.url) as socket:
                socket.send("return")
                close_code(socket)
            return deployed.done()

        wait_until(use, "the end of the rollout")
        deployed.result()


@pytest.mark.long
@pytest.mark.parametrize("replicas", [1, 2])
def test_two_gateways_can_fill_1000_places(cluster: Cluster, replicas: int) -> None:
    cluster.start_gateway(2)
    cluster.wait_until_ready()
    deploy(cluster, "many", TOTAL | {"max_concurrency": 1000 // replicas, "replicas": replicas}, SUM)
    with contextlib.ExitStack() as stack:
        sockets = [stack.enter_context(connect(f"{cluster.urls[number > 800]}/many")) for number in range(1000)]
        for rounds in range(1, 4):
            add_to_all(sockets)
            check_totals(sockets, rounds)


def test_an_engine_keeps_its_own_keys_and_origins(shared_cluster: Cluster) -> None:
    key = shared_cluster.mosectl("key", "create", "--name=page")
    own, foreign = (["realtime", f"openai-insecure-api-key.{each}"] for each in (key, "other"))
    routes = [{"path": "/engine", "public": True}, {"path": "/closed"}, {"path": "/v1", "models": "m", "public": True}]
    engine = {"name": "engine", "engine": "python -m uvicorn live_engine:app --uds {socket} --ws wsproto"}
    deploy(shared_cluster, "engine", engine, routes=routes, keys="required")
    for path, offered, passed in [
        ("engine", own, own),
        ("engine", foreign, foreign),
        ("closed", own, own[:1]),
        ("v1?model=m", own, own[:1]),
        ("v1?model=m", foreign, foreign),
    ]:
        with connect(f"{shared_cluster.url}/{path}", subprotocols=offered, origin="https://other.example") as socket:
            assert ask(socket, "") == passed
