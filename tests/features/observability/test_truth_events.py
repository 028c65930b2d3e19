"""Compares the panels that steady traffic leaves empty with events that the test causes, each in its own cluster."""

import json
import math
import shutil
import signal
import time
from collections.abc import Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from functools import partial
from statistics import fmean
from threading import Event
from typing import Any

import psutil
import pytest
from comparison import Comparison
from kit import Cluster, Load, call, free_address
from live_cluster import SERVICE, watch
from promtool import find_program
from truth.expected import figure
from truth.measures import Near, quantiles, share
from truth.relay import relay

pytestmark = pytest.mark.long
BATCH_SIZE = 4
# A stage that starts only with a full batch.
HELD = {"worker": "measured:Held", "max_batch_size": BATCH_SIZE, "max_wait": "20s"}
# Prometheus stretches the time between its first and last scrape, here by a second, to the whole period.
MIN_PERIOD = 45


@pytest.fixture
def cluster(request: pytest.FixtureRequest) -> Iterator[Cluster]:
    find_program("prometheus")
    with Cluster(members=getattr(request, "param", 1), inherit=False) as cluster:
        yield cluster


def compare(cluster: Cluster, name: str) -> Comparison:
    return Comparison(watch(cluster, scrape_interval="1s"), name)


def deploy(cluster: Cluster, stage: dict[str, Any], **pipeline: object) -> None:
    stages = [
        stage | {"name": "model", "timeout": "120s", "args": {"log": cluster.directory / "work", "stage": "model"}}
    ]
    manifest = {"pipeline": "p", "source": SERVICE, "timeout": "120s", "stages": stages, "routes": [{"path": "/p"}]}
    cluster.deploy(manifest | pipeline)


def send(cluster: Cluster, count: int, data: str = "") -> list[Future[Any]]:
    """Sends requests at the same time, without waiting for their responses."""
    threads = ThreadPoolExecutor(count)
    responses = [threads.submit(call, f"{cluster.url}/p", {"id": number, "data": data}) for number in range(count)]
    threads.shutdown(wait=False)
    return responses


def begun_batches(cluster: Cluster) -> list[tuple[int, int]]:
    """Returns the process and the size of each batch that a worker of the class `Held` has begun."""
    file = cluster.directory / "began"
    lines = file.read_text().splitlines() if file.exists() else []
    return [(int(pid), int(size)) for pid, size in map(str.split, lines)]


def finish(cluster: Cluster, responses: list[Future[Any]]) -> list[Any]:
    (cluster.directory / "may-end").touch()
    return [response.result() for response in responses]


def end_period(start: float, at_least: int = MIN_PERIOD) -> float:
    """Returns the end of a period with all events so far, once Prometheus has scraped all of it."""
    end = start + max(at_least, math.ceil(time.time() - start) + 3)
    time.sleep(end + 1 - time.time())
    return end


def repeated_requests(cluster: Cluster, seconds: float) -> Near:
    repeated = sum(size for _, size in begun_batches(cluster)) - BATCH_SIZE
    assert repeated > 0
    return Near(repeated / seconds)


def test_a_worker_crashes(cluster: Cluster) -> None:
    cluster.start()
    comparison = compare(cluster, "crash")
    deploy(cluster, HELD | {"replicas": 2})
    comparison.wait_for("pipeline", {"Workers": {"p/model": Near(2, 0)}})
    start = time.time() - 2
    (cluster.directory / "crash").touch()
    finish(cluster, send(cluster, BATCH_SIZE))
    end = end_period(start)
    retries = {"p/model within a node": repeated_requests(cluster, end - start), "p/model": Near(0)}
    comparison.check("pipeline", {"Retries": retries}, start, end)


def test_a_node_fails(cluster: Cluster) -> None:
    cluster.start(agents=2)
    comparison = compare(cluster, "failed-node")
    deploy(cluster, HELD | {"replicas": 2, "spread": {"by": "node"}})
    comparison.wait_for("pipeline", {"Workers": {"p/model": Near(2, 0)}})
    start = time.time() - 2
    responses = send(cluster, BATCH_SIZE)
    [(worker, _)] = cluster.wait_until(partial(begun_batches, cluster), "the batch")
    [agent] = [name for name, it in cluster.daemons.items() if it.process.pid == psutil.Process(worker).ppid()]
    cluster.kill(agent)
    finish(cluster, responses)
    comparison.wait_for("overview", {"Processes down": figure(1), "Nodes up": figure(1), "Replicas ready": figure(1)})
    comparison.wait_for("control-plane", {"Contact losses": {"": Near(1)}})
    end = end_period(start)
    retries = {"p/model": repeated_requests(cluster, end - start), "p/model within a node": Near(0)}
    comparison.check("pipeline", {"Retries": retries}, start, end)


def test_a_pipeline_stops_starts_and_grows(cluster: Cluster) -> None:
    def activity(state: str) -> dict[str, Near]:
        return {f"p {name}": Near(name == state) for name in ("stopped", "starting", "active")}

    cluster.start()
    comparison = compare(cluster, "scaling")
    workers, may_start = (
        psutil.Process(cluster.daemons["agent-1"].process.pid).children,
        cluster.directory / "may-start",
    )
    may_start.touch()
    deploy(cluster, {"worker": "measured:SlowStart", "max_concurrency": 2, "max_replicas": 3}, idle_timeout="1s")
    cluster.wait_until(lambda: not workers(), "the end of the worker")
    comparison.wait_for("pipeline", {"Activity": activity("stopped")})

    may_start.unlink()
    sent, responses = time.time(), send(cluster, 6)
    comparison.wait_for("pipeline", {"Activity": activity("starting")})
    for board in ("overview", "pipeline", "node"):
        comparison.wait_for(board, {"Not ready": figure(1)})
    may_start.touch()
    cluster.wait_until(lambda: len(workers()) == 3, "all replicas")
    # Six requests fill three replicas, and each should be only 70 % full.
    replicas = {"p/model needs": Near(math.ceil(3 / 0.7)), "p/model gets": Near(len(workers()))}
    comparison.wait_for("pipeline", {"Activity": activity("active"), "Needed replicas": replicas})

    started = min(finish(cluster, responses))
    start = sent - 2
    comparison.check("pipeline", {"Wait for a start": quantiles({"p": [started - sent]})}, start, end_period(start, 0))


def test_payloads_and_weights_fill_a_node(cluster: Cluster) -> None:
    arena_mib, weights = 64, bytes(3_000_000)
    cluster.start(agents=0)
    cluster.start_agent(1, f"--arena-mib={arena_mib}")
    cluster.wait_until_ready()
    comparison = compare(cluster, "full-node")
    project = shutil.copytree(SERVICE, cluster.directory / "project")
    (project / "weights").write_bytes(weights)
    deploy(cluster, HELD | {"model_files": {"path": "weights"}}, source=project)
    comparison.wait_for("node", {"Model files": {"agent-1": Near(len(weights))}})

    # The arena rounds each size up to a power of two.
    data = "x" * ((2 << 20) - 4096)
    responses = send(cluster, BATCH_SIZE, data)
    used = Near(BATCH_SIZE * len(json.dumps(data)) / (arena_mib << 20))
    comparison.wait_for("node", {"Arena in use": {"": used}, "Arena fill": {"agent-1": used}})
    finish(cluster, responses)


def test_a_link_is_slow_and_loses_packets(cluster: Cluster) -> None:
    address, is_bad = free_address(), Event()
    with relay(address, cluster.addresses["agent-1"], is_bad) as datagrams:
        cluster.start(agents=0)
        cluster.start_agent(1, f"--advertise={address}")
        cluster.wait_until_ready()
        comparison = compare(cluster, "link")
        deploy(cluster, {"worker": "measured:Sleep", "replicas": 2})
        with Load(*[partial(call, f"{cluster.url}/p", {"id": 0, "seconds": 0.01})] * 12) as load:
            load.wait_for_responses(1)
            is_bad.set()
            # QUIC needs some round trips to learn the new time.
            load.wait_for_responses(10)
            start = time.time()
            end = end_period(start, 90)
    sent = [it for it in datagrams if it.is_to_server and start < it.arrived <= end]
    received = [it for it in datagrams if not it.is_to_server and start < it.forwarded <= end]
    delays = (fmean(it.forwarded - it.arrived for it in way if not it.is_lost) for way in (sent, received))
    link = "gateway-1 to agent-1"
    truths = {
        "Round trip": {link: Near(sum(delays))},
        "Packet loss": {link: share([it.is_lost for it in sent])},
        "Sent and received": {
            name: Near(sum(it.size for it in way) / (end - start))
            for name, way in {link: sent, "gateway-1 from agent-1": received}.items()
        },
    }
    comparison.check("node", truths, start, end)


@pytest.mark.parametrize("cluster", [3], indirect=True)
def test_members_fall_behind_and_fail(cluster: Cluster) -> None:
    changes = 60
    cluster.start(agents=0, gateways=0)
    comparison = compare(cluster, "member")
    comparison.wait_for("control-plane", {"Members": figure(3), "Members up": figure(3), "May fail": figure(1)})
    leader = cluster.status()["leader"]
    # Prometheus gets its targets from the first member.
    behind = 2 if leader == 3 else 3
    now = time.time() - 1
    # The members have written some entries of their own, so the truth is only the growth from here.
    before = comparison.shown("control-plane", "Entries since the snapshot", now - 1, now)[f"control-{leader}"]
    stopped = cluster.daemons[f"member-{behind}"].process
    stopped.send_signal(signal.SIGSTOP)
    try:
        for number in range(changes):
            address = cluster.addresses[f"member-{leader}"]
            cluster.mosectl("key", "create", f"--name=key-{number}", f"--control-plane={address}")
        truths = {
            "Entries not replicated": {f"member {behind}": Near(changes)},
            "Entries since the snapshot": {f"control-{leader}": Near(before + changes)},
            "Members up": figure(2),
            "May fail": figure(0),
        }
        comparison.wait_for("control-plane", truths)
    finally:
        stopped.send_signal(signal.SIGCONT)
    cluster.kill("member-2")
    cluster.kill("member-3")
    comparison.wait_for("control-plane", {"Members without a leader": {"control-1": Near(1)}})
    comparison.wait_for("overview", {"Leader": figure(0)})
