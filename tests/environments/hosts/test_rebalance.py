"""`mosectl node rebalance` spreads the replicas over a node that has joined or returned, under load."""

import signal
from collections import Counter
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import pytest
from kit import ROOT, Cluster, Load, call, free_address

ADVICE = "spread them with `mosectl node rebalance`"
GPU = "--gpu=test:1GiB"


@pytest.fixture
def cluster() -> Iterator[Cluster]:
    with Cluster() as cluster:
        yield cluster


def deploy(cluster: Cluster, name: str, *stages: dict[str, Any]) -> Callable[[], bool]:
    """Deploys a chain of stages that return their input. Returns a client."""
    named = [{"name": f"s{number}", "worker": "echo:Echo"} | stage for number, stage in enumerate(stages)]
    manifest = {"pipeline": name, "source": ROOT / "tests/support/services", "timeout": "2m", "stages": named}
    cluster.deploy(manifest | {"routes": [{"path": f"/{name}"}]})
    return lambda: call(f"{cluster.url}/{name}", name) == name


def replicas_by_node(cluster: Cluster) -> dict[str, Counter[str]]:
    """Returns how many replicas of each pipeline each node has. All of them must be ready."""
    found: dict[str, Counter[str]] = {}
    for pipeline in cluster.status()["pipelines"]:
        for replica in pipeline["replicas"]:
            assert replica["state"] == "ready", replica
            found.setdefault(replica["node"], Counter())[pipeline["name"]] += 1
    return found


def add_agent(cluster: Cluster, *flags: str, **options: Any) -> None:
    cluster.start_agent(2, *flags, **options)
    cluster.wait_until_ready()


def test_nine_replicas_are_spread_without_a_failed_request(cluster: Cluster) -> None:
    cluster.start(agents=0)
    cluster.start_agent(1, *[GPU] * 2, "--label=disk=fast")
    cluster.wait_until_ready()
    clients = [
        deploy(cluster, "pinned", {"replicas": 2, "node_selector": {"disk": "fast"}}),
        deploy(cluster, "gpus", {"replicas": 2, "gpus": 1}),
        deploy(cluster, "chain", {}, {}),
        *(deploy(cluster, f"single-{number}", {}) for number in range(3)),
    ]
    assert ADVICE not in cluster.mosectl("status")
    add_agent(cluster, GPU)
    assert f"node agent-1 has 9 replicas, and node agent-2 has 0: {ADVICE}" in cluster.mosectl("status")
    planned = cluster.json("node", "rebalance", "--dry-run")
    assert list(replicas_by_node(cluster)) == ["agent-1"]

    with Load(*clients, pause=0.01) as load:
        load.wait_for_responses(3)
        assert cluster.json("node", "rebalance") == planned
        load.wait_until(lambda: not any(node["leaving"] for node in cluster.status()["nodes"]), "old workers end")
        load.wait_for_responses(10)
    print(f"requests: {sum(load.counts)}")
    first, second = (replicas_by_node(cluster)[f"agent-{number}"] for number in (1, 2))
    assert (first.total(), second.total()) == (5, 4)
    assert (first["pinned"], first["gpus"], second["chain"]) == (2, 1, 2)
    assert ADVICE not in cluster.mosectl("status")
    again = cluster.run_mosectl("node", "rebalance")
    assert again.stdout == "no replica can move to a better node\n" and "lacks labels" in again.stderr
    assert "rebalance the nodes (moves: 4)" in cluster.mosectl("audit")


def test_a_stage_that_shrinks_after_the_moves_keeps_both_nodes(cluster: Cluster) -> None:
    cluster.start()
    deploy(cluster, "app", {"replicas": 3})
    add_agent(cluster)
    assert f"all replicas of app stage s0 are on node agent-1: {ADVICE}" in cluster.mosectl("status")
    cluster.mosectl("node", "rebalance")
    cluster.mosectl("scale", "app", "s0=2")
    assert replicas_by_node(cluster) == {"agent-1": {"app": 1}, "agent-2": {"app": 1}}
    assert ADVICE not in cluster.mosectl("status")


@pytest.mark.long
def test_replicas_return_to_a_killed_agent_although_the_leader_changes() -> None:
    with Cluster(members=3) as cluster:
        cluster.start(agents=2)
        client = deploy(cluster, "app", {"replicas": 3}, {"replicas": 3}, {"replicas": 3})
        with Load(client, client, pause=0.01) as load:
            cluster.kill("agent-2")
            crowded = {"agent-1": {"app": 9}}
            load.wait_until(lambda: replicas_by_node(cluster) == crowded, "nine replicas", ignore=(AssertionError,))
            add_agent(cluster)
            leader = cluster.status()["leader"]
            command = cluster.start_mosectl("node", "rebalance")
            load.wait_until(lambda: "rebalance" in cluster.mosectl("audit"), "the moves have begun")
            cluster.kill(f"member-{leader}")
            assert command.result().count("from agent-1 to agent-2\n") >= 3
            load.wait_for_responses(50)
        print(f"requests: {sum(load.counts)}")
        assert replicas_by_node(cluster) == {"agent-1": {"app": 6}, "agent-2": {"app": 3}}


@pytest.mark.long
def test_a_replica_that_cannot_start_on_the_new_node_stays(cluster: Cluster, tmp_path: Path) -> None:
    cluster.start(agents=1)
    clients = [deploy(cluster, name, {}) for name in "ab"]
    (tmp_path / "sitecustomize.py").write_text("import sys\nsys.modules['echo'] = None\n")
    add_agent(cluster, "--worker-env=PYTHONPATH", env={"PYTHONPATH": tmp_path})
    with Load(*clients):
        error = cluster.run_mosectl("node", "rebalance", status=1).stderr
    assert "stay on the old one: b stage s0 replica 1 from agent-1 to agent-2" in " ".join(error.split())
    assert replicas_by_node(cluster) == {"agent-1": {"a": 1, "b": 1}}


@pytest.mark.long
def test_replicas_stay_if_requests_cannot_reach_the_new_node(cluster: Cluster) -> None:
    cluster.start(agents=1)
    clients = [deploy(cluster, name, {}, {}) for name in "ab"]
    add_agent(cluster, f"--advertise={free_address()}")
    with Load(*clients) as load:
        assert len(cluster.json("node", "rebalance", status=1)["failed"]) == 2
        load.wait_for_responses(10)
    assert replicas_by_node(cluster) == {"agent-1": {"a": 2, "b": 2}}


HOLDING_WORKER = """
import os, pathlib, time, mosec

def wait_while(path):
    while os.path.exists(path):
        time.sleep(0.02)

class Holding(mosec.Worker):
    def __init__(self):
        wait_while(os.environ["GATE"])

    def forward(self, path):
        if path:
            pathlib.Path(path).touch()
            wait_while(path)
        return path
"""


def deploy_holding(cluster: Cluster, name: str, **stage: Any) -> Callable[[], bool]:
    """Deploys a worker that waits for the removal of the file `gate` at its start, and of the one in a request."""
    (source := cluster.directory / "holding").mkdir(exist_ok=True)
    (source / "holding.py").write_text(HOLDING_WORKER)
    stage |= {"name": "s", "worker": "holding:Holding", "timeout": "2m", "env": {"GATE": cluster.directory / "gate"}}
    routes = [{"path": f"/{name}"}]
    limits = {"timeout": "2m", "drain_timeout": "2m"}
    cluster.deploy({"pipeline": name, "source": source, "stages": [stage], "routes": routes} | limits)
    return lambda: call(f"{cluster.url}/{name}", "") == ""


@pytest.mark.long
def test_moves_survive_an_interruption_and_only_finished_ones_are_reported(cluster: Cluster) -> None:
    cluster.start(agents=1)
    clients = [deploy_holding(cluster, name) for name in "abcd"]
    add_agent(cluster)
    (gate := cluster.directory / "gate").touch()
    with Load(*clients[:3]) as load:
        first = cluster.start_mosectl("node", "rebalance")
        load.wait_until(lambda: "replicas that move: 2" in first.output, "the moves have begun")
        first.stop(signal.SIGINT)
        second = cluster.start_mosectl("node", "rebalance")
        load.wait_until(lambda: "replicas that move: 2" in second.output, "the same moves")
        cluster.mosectl("delete", "d")
        gate.unlink()
        moved = [line for line in second.result().splitlines() if line.startswith("moved")]
        assert moved == ["moved c stage s replica 1 from agent-1 to agent-2"]
        load.wait_for_responses(10)
    assert cluster.mosectl("node", "rebalance") == "no replica can move to a better node"


@pytest.mark.long
def test_a_move_waits_for_a_gpu_on_which_a_request_finishes(cluster: Cluster) -> None:
    cluster.start(agents=0)
    cluster.start_agent(1, GPU, GPU)
    cluster.wait_until_ready()
    client = deploy_holding(cluster, "a", replicas=2, gpus=1)
    add_agent(cluster, GPU)
    deploy_holding(cluster, "b", gpus=1)
    with ThreadPoolExecutor() as threads, Load(client) as load:
        held = cluster.directory / "held"
        request = threads.submit(call, f"{cluster.url}/b", str(held))
        load.wait_until(held.exists, "the long request")
        cluster.start_mosectl("delete", "b")
        # The leader takes notice of a replica that has been stopping for five seconds.
        load.wait_for_responses(160)
        command = cluster.start_mosectl("node", "rebalance")
        load.wait_until(lambda: command.output, "a plan")
        held.unlink()
        assert "moved a stage s replica 2 from agent-1 to agent-2" in command.result()
        assert request.result() == str(held)


@pytest.mark.long
def test_status_gives_no_advice_if_no_replica_can_move(cluster: Cluster) -> None:
    cluster.start(agents=2)
    deploy(cluster, "pinned", {"replicas": 4, "node_selector": {"node": "agent-1"}})
    assert ADVICE not in cluster.mosectl("status")
