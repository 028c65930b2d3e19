"""A replica that fails or is slow loses its requests, and a healthy one does not."""

import itertools
import json
import statistics
import sys
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from kit import Cluster, Load, Service, call, fetch, read_metric

SOURCE = Path(__file__).with_name("service")
EJECTED = "replica is failing while others succeed, and gets only occasional requests"
LOST = "RuntimeError: the device is lost"
BATCHES = "append_worker(Batches, max_batch_size=4, max_wait_time=1, **two)"
CONCURRENT = "append_worker(Concurrent, max_concurrency=4, **two)"
ENGINE = f"append_engine('{sys.executable} -m flaky {{socket}}', '/inference', affinity='header:session', **two)"
SESSIONS = itertools.count()


def serve(directory: Path, stages: str, *flags: object) -> Service:
    """Starts a script. With `**two`, a stage has two replicas, whose faults are in the files `1` and `2`."""
    script = f"""
from flaky import *
from mosec import Runtime, Server
if __name__ == "__main__":
    two = dict(num=2, env=[dict(FAULT="{directory}/" + name) for name in "12"])
    server = Server()
    server.{stages}
    server.run()
"""
    return Service(directory, script, *flags, env={"PYTHONPATH": SOURCE})


def fails(url: str, item: str = "good", session: str = "") -> bool:
    response = fetch(f"{url}/inference", json.dumps(item).encode(), {"session": session or str(next(SESSIONS))})
    return response.status != 200 or b"error" in response.body


def traffic(*urls: str) -> Load:
    """Returns a client for each URL that accepts failures."""
    return Load(*(lambda url=url: int(fails(url)) for url in urls), pause=0.02)


@pytest.mark.parametrize(
    ("stages", "fault", "error"),
    [
        pytest.param(BATCHES, "crash", "7", id="crashes"),
        pytest.param(BATCHES, "hang", "did not respond in time", id="timeouts"),
        pytest.param(CONCURRENT, "hang", "did not respond in time", id="async timeouts"),
        pytest.param("append_worker(Stream, **two)", "raise", LOST, id="stream"),
        pytest.param(ENGINE, "raise", "responded with status 500", id="engine"),
        pytest.param(ENGINE, "503", "responded with status 503", id="unavailable engine"),
        pytest.param(BATCHES, "flaky", LOST, id="flaky batches"),
        pytest.param(CONCURRENT, "flaky", LOST, id="flaky connections"),
        pytest.param(ENGINE, "flaky", "responded with status 500", id="flaky engine"),
        pytest.param(f"append_worker(First); server.{BATCHES}", "raise", LOST, id="later stage"),
        pytest.param(
            "append_worker(Caller, calls=dict(callee=Runtime(Concurrent, **two)))", "raise", LOST, id="callee"
        ),
    ],
)
def test_a_failing_replica_loses_its_requests_until_it_recovers(
    tmp_path: Path, stages: str, fault: str, error: str
) -> None:
    (tmp_path / "2").write_text(fault)
    with serve(tmp_path, stages, *(["--timeout", 1000] if fault == "hang" else [])) as service:
        with traffic(service.url, service.url):
            (line,) = service.wait_for_log(EJECTED)
        assert line["replica"] == "2"
        assert error in line["error"]
        assert read_metric(service.url, "mosec_agent_failing_workers") == 1
        assert sum(fails(service.url) for _ in range(150)) <= 2
        (tmp_path / "2").unlink()
        with traffic(service.url, service.url):
            service.wait_for_log("replica has recovered")
        assert read_metric(service.url, "mosec_agent_failing_workers") == 0


def test_a_replica_that_fails_a_part_of_each_batch_is_named(tmp_path: Path) -> None:
    (tmp_path / "2").write_text("raise")
    with serve(tmp_path, "append_worker(Items, max_batch_size=4, max_wait_time=20, **two)") as service:
        with traffic(*[service.url] * 8):
            (line,) = service.wait_for_log(EJECTED)
        assert line["replica"] == "2"


def test_an_engine_that_refuses_loses_its_requests_unless_all_refuse(tmp_path: Path) -> None:
    def statuses(count: int) -> list[int]:
        return [fetch(f"{service.url}/inference", b"1", {"session": str(n)}).status for n in range(count)]

    (tmp_path / "2").write_text("429")
    with serve(tmp_path, ENGINE) as service:
        assert 429 in statuses(300)
        assert statuses(300).count(429) < 6
        (tmp_path / "1").write_text("429")
        assert set(statuses(200)) == {429}
        (tmp_path / "2").unlink()
        service.wait_until(lambda: statuses(300).count(429) < 6, "the change to the second engine")
        assert not service.log_fields(EJECTED)


def test_jobs_avoid_a_failing_replica(tmp_path: Path) -> None:
    (tmp_path / "2").write_text("raise")
    with serve(tmp_path, "append_worker(Concurrent, jobs=True, **two)") as service:
        with Load(lambda: fetch(f"{service.url}/inference", b"1", {"prefer": "respond-async"}).status == 202):
            (line,) = service.wait_for_log(EJECTED)
        assert (line["replica"], line["error"]) == ("2", LOST)


@pytest.mark.parametrize("stages", [BATCHES, ENGINE], ids=["turns", "affinity"])
def test_bad_inputs_eject_no_replica(tmp_path: Path, stages: str) -> None:
    with serve(tmp_path, stages) as service:
        # In turns and with affinity, one replica would get all bad inputs.
        for bad in [1] * 60 + [20, 3, 20]:
            assert all(fails(service.url, "bad", "one") for _ in range(bad))
            assert not fails(service.url, session="another")
            time.sleep(0.02)  # an ejection needs a second
        assert not service.log_fields(EJECTED)


def test_a_caller_is_not_blamed_for_its_calls(tmp_path: Path) -> None:
    (tmp_path / "2").write_text("raise")
    stages = "append_worker(Caller, calls=dict(callee=Runtime(Concurrent, env=two['env'][:1])), **two)"
    with serve(tmp_path, stages) as service:
        with traffic(service.url) as load:
            load.wait_for_responses(100)
        assert service.output.count("a bad input") > 10
        assert not service.log_fields(EJECTED)


def wait_until_avoided(slow: str, *urls: str) -> None:
    """No other client may run, because it could get all the occasional requests of the slow replica."""
    names = []
    with Load(*(lambda url=url: names.append(call(f"{url}/inference", 1)) for url in urls), pause=0.02) as load:
        load.wait_until(lambda: slow in names, "a response of the slow replica")
        load.wait_until(lambda: slow not in names[-100:], "100 responses of the fast replica")


def test_a_slow_replica_gets_no_requests_while_another_has_room(tmp_path: Path) -> None:
    (tmp_path / "2").write_text("slow")
    with serve(tmp_path, BATCHES) as service:
        wait_until_avoided("2", service.url)


@pytest.fixture
def cluster(tmp_path: Path) -> Iterator[Cluster]:
    """Two gateways and two nodes. The files `agent-1` and `agent-2` have the faults of their replicas."""
    with Cluster() as cluster:
        cluster.start_member()
        for number in (1, 2):
            cluster.start_agent(number, "--worker-env=FAULT", env={"FAULT": tmp_path / f"agent-{number}"})
            cluster.start_gateway(number)
        cluster.wait_until_ready()
        yield cluster


def deploy(cluster: Cluster, **stage: Any) -> None:
    stages, routes = [{"name": "model", **stage}], [{"path": "/inference"}]
    cluster.deploy({"pipeline": "test", "source": SOURCE, "stages": stages, "routes": routes})


def replicas(cluster: Cluster, **fields: Any) -> list[Any]:
    return [each for each in cluster.status()["pipelines"][0]["replicas"] if fields.items() <= each.items()]


def test_the_replicas_of_a_broken_node_are_named_and_restarted_and_moved(cluster: Cluster, tmp_path: Path) -> None:
    deploy(cluster, worker="flaky:Batches", replicas=4, max_batch_size=4)
    node = call(f"{cluster.url}/inference", 1)  # both gateways prefer this one
    (tmp_path / node).write_text("raise")
    with traffic(*cluster.urls) as load:
        load.wait_until(lambda: len(replicas(cluster, node=node, failing=True)) == 2, "two failing replicas")
    assert all(each["last_error"].startswith(LOST) for each in replicas(cluster, failing=True))
    assert f"on node {node} is failing, and gets only occasional requests:\n  " in cluster.mosectl("status")
    assert sum(fails(url) for url in cluster.urls * 125) < 5
    with traffic(*cluster.urls * 2) as load:
        load.wait_until(lambda: replicas(cluster, node=node, failing=True, restarts=1), "a restart")
        load.wait_until(lambda: not replicas(cluster, node=node), "the move", pause=1)
    cluster.wait_until(lambda: len(replicas(cluster, state="ready", failing=False, restarts=0)) == 4, "four replicas")


def test_the_only_replica_of_a_node_is_compared_with_other_nodes(cluster: Cluster, tmp_path: Path) -> None:
    deploy(cluster, worker="flaky:Concurrent", replicas=2, max_concurrency=4)
    fault = tmp_path / "agent-2"
    fault.write_text("raise")
    with traffic(*cluster.urls * 2) as load:
        load.wait_until(lambda: replicas(cluster, node=fault.name, failing=True), "a failing replica")
    fault.write_text("slow")
    wait_until_avoided(fault.name, *cluster.urls * 2)
    cluster.wait_until(lambda: not replicas(cluster, failing=True), "its recovery")


def test_a_flaky_replica_is_compared_with_other_nodes(cluster: Cluster, tmp_path: Path) -> None:
    deploy(cluster, worker="flaky:Concurrent", replicas=2, max_concurrency=4)
    (tmp_path / "agent-2").write_text("flaky")
    with traffic(*cluster.urls * 2) as load:
        (named,) = load.wait_until(lambda: replicas(cluster, failing=True), "a failing replica")
    assert named["node"] == "agent-2"
    assert sum(fails(url) for url in cluster.urls * 125) < 5


def test_a_flaky_replica_is_shown_although_its_overloaded_stage_needs_it(cluster: Cluster, tmp_path: Path) -> None:
    stage = {"name": "model", "worker": "flaky:Timed", "replicas": 2}
    routes = [{"path": "/inference"}]
    cluster.deploy({"pipeline": "test", "source": SOURCE, "capacity": 12, "stages": [stage], "routes": routes})
    with Load(*[lambda: int(fails(cluster.url))] * 11) as load:
        (tmp_path / "agent-2").write_text("flaky")
        (shown,) = load.wait_until(lambda: replicas(cluster, flaky=True), "a flaky replica")
        assert shown["node"] == "agent-2"
        assert shown["last_error"].startswith(LOST)
        assert "on node agent-2 fails far more requests than the others:\n  " in cluster.mosectl("status")
        (tmp_path / "agent-2").unlink()
        load.wait_until(lambda: not replicas(cluster, flaky=True), "a recovered replica")


@pytest.mark.long
@pytest.mark.parametrize("count", [2, 4], ids=["alone", "beside-a-healthy-one"])
@pytest.mark.parametrize(("entry", "batch_size"), [("caller", 1), ("caller", 2), ("model", 2)])
def test_a_replica_gets_its_trials_while_another_node_is_preferred(cluster, tmp_path, entry, batch_size, count):
    caller = {"worker": "flaky:Caller", "calls": {"callee": "model"}, "node_selector": {"node": "agent-1"}}
    model = {"worker": "flaky:Batches", "replicas": count, "max_batch_size": batch_size, "max_wait": "1ms"}
    model["env"] = [{"FAULT": str(tmp_path / str(number + 1))} for number in range(count)]
    stages = [{"name": "caller", "env": {"FAULT": "none"}, **caller}] * (entry == "caller") + [
        {"name": "model", **model}
    ]
    routes = [{"path": "/inference", "stages": [entry]}]
    cluster.deploy({"pipeline": "test", "source": SOURCE, "stages": stages, "routes": routes})
    nodes = {str(each["replica"]): each["node"] for each in replicas(cluster, stage="model")}
    preferred = statistics.mode(nodes[call(f"{cluster.url}/inference", "a")[0]] for _ in range(20))
    broken = next(name for name in nodes if nodes[name] != preferred)
    # Requests reach that replica only while the others are busy.
    for name in nodes:
        (tmp_path / name).write_text("raise" if name == broken else "slow")
    results = []
    with Load(*[lambda: results.append(fails(cluster.url, "a"))] * 6 * count) as load:
        load.wait_until(lambda: sum(results) >= 4 * batch_size, "failures on the other node")
    for name in nodes.keys() - {broken}:
        (tmp_path / name).unlink()
    with traffic(cluster.url) as load:
        load.wait_until(lambda: replicas(cluster, replica=int(broken), failing=True), "a failing replica")
        (tmp_path / broken).unlink()
        load.wait_until(lambda: not replicas(cluster, failing=True), "its recovery")
