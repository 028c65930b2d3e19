"""No replica is idle while a request waits, wherever its senders run (P18)."""

import json
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest
from kit import Cluster, fetch, read_metric, wait_until

REPLICAS = 4
ON_CPU_NODE = {"name": "first", "node_selector": {"role": "cpu"}}


@pytest.fixture(scope="module")
def cluster():
    with Cluster() as cluster:
        cluster.start_member()
        for number, role in enumerate(["cpu", "model", "model"], 1):
            cluster.start_agent(number, f"--label=role={role}")
        for number in (1, 2):
            cluster.start_gateway(number)
        cluster.wait_until_ready()
        yield cluster


def deploy(cluster, name, worker, first=()):
    model = {"name": "model", "worker": f"gated:{worker}", "replicas": REPLICAS, "node_selector": {"role": "model"}}
    stages = [stage | {"timeout": "2m"} for stage in [*first, model | {"spread": {"by": "node", "max": 2}}]]
    source = Path(__file__).with_name("service")
    cluster.deploy({"pipeline": name, "source": source, "stages": stages, "routes": [{"path": f"/{name}"}]})


def send(url, gate):
    gate.mkdir(exist_ok=True)
    return fetch(url, json.dumps(str(gate)).encode()).status


@pytest.mark.parametrize(
    ("name", "worker", "first"),
    [
        ("direct", "Model", []),
        ("generator", "Generator", []),
        ("chain", "Model", [ON_CPU_NODE | {"worker": "gated:Forward"}]),
        ("call", "Model", [ON_CPU_NODE | {"worker": "gated:Call", "calls": {"model": "model"}}]),
    ],
)
def test_one_of_several_senders_uses_all_replicas(cluster, tmp_path, name, worker, first):
    deploy(cluster, name, worker, first)
    with ThreadPoolExecutor(REPLICAS) as clients:
        statuses = clients.map(send, [f"{cluster.url}/{name}"] * REPLICAS, [tmp_path] * REPLICAS)
        try:
            wait_until(lambda: len(list(tmp_path.iterdir())) == REPLICAS, "a request at each replica")
        finally:
            (tmp_path / "open").touch()
        assert list(statuses) == [200] * REPLICAS
    cluster.mosectl("delete", name)


def test_the_requests_of_another_gateway_wait_for_the_first_free_replica(cluster, tmp_path):
    deploy(cluster, "busy", "Model")
    first, second = (f"{url}/busy" for url in cluster.urls)
    gates = [tmp_path / str(number) for number in range(REPLICAS)]
    quick = tmp_path / "quick"
    quick.mkdir()
    (quick / "open").touch()
    with ThreadPoolExecutor(3 * REPLICAS) as clients:
        held = clients.map(send, [first] * REPLICAS, gates)
        try:
            wait_until(lambda: all(any(gate.glob("*")) for gate in gates), "a request at each replica")
            waiting = clients.map(send, [second] * 2 * REPLICAS, [quick] * 2 * REPLICAS)
            wait_until(
                lambda: read_metric(cluster.urls[1], "mosec_dispatch_queue_requests", False) == 2 * REPLICAS,
                "all further requests in the queue of their gateway",
            )
            (gates[0] / "open").touch()
            assert set(waiting) == {200}
        finally:
            for gate in gates:
                (gate / "open").touch()
        assert set(held) == {200}
