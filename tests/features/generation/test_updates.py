"""Streams of engines and generators, and WebSockets, that are open during an update."""

import itertools
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import openai
import psutil
import pytest
from kit import TIMEOUT, Cluster, wait_until
from support import APP, GENERATOR, GPUS, PIPELINE, Stream, deploy, open_websocket, wait_for_exit
from websockets import ConnectionClosed

STAGES = ("app", "generator")


def open_stream_on_each_replica(cluster: Cluster, replicas: int, release: Path) -> list[Stream]:
    """Opens streams until each stage has some on this number of replicas."""
    streams = []
    for stage in STAGES:
        pids = set()
        for url in itertools.cycle(cluster.urls):
            streams.append(Stream(url, stage, until=release))
            pids.add(streams[-1].replica.pid)
            if len(pids) == replicas:
                break
    return streams


def serving_revisions(cluster: Cluster) -> set[str]:
    """Sends a request to each stage through each gateway. Returns the revisions that have responded."""
    return {Stream(url, stage).finish().replica.revision for url in cluster.urls for stage in STAGES}


def time_of_cut(stream: Stream) -> float:
    with pytest.raises(openai.APIError):
        stream.finish()
    return time.monotonic()


def test_streams_and_websockets_finish_on_their_revision(cluster: Cluster, release: Path, is_full: bool) -> None:
    stages = [stage | {"replicas": 2} for stage in (APP, GENERATOR)]
    deploy(cluster, *stages)
    streams = open_stream_on_each_replica(cluster, 2, release)
    processes = [psutil.Process(stream.replica.pid) for stream in streams]
    with open_websocket(cluster.url) as socket:
        deploy(cluster, *stages, revision="new", rollout={"max_parallel": 1})
        assert serving_revisions(cluster) == {"new"}
        with open_websocket(cluster.url) as new_socket:
            assert new_socket.response.headers["x-replica"].startswith("new/")
        # Shows that no limit below `drain_timeout` ends the streams.
        end = time.monotonic() + (75 if is_full else 2)
        while time.monotonic() < end:
            assert all(stream.read() for stream in streams)
        release.touch()
        assert {stream.finish().replica.revision for stream in streams} == {"old"}
        socket.send("after the update")
        assert socket.recv(TIMEOUT) == "after the update"
    wait_for_exit(processes)  # long before `drain_timeout`


def test_streams_and_websockets_are_cut_at_drain_timeout(cluster: Cluster, release: Path) -> None:
    drain_timeout = 4
    deploy(cluster, APP, GENERATOR, drain_timeout=f"{drain_timeout}s")
    streams = open_stream_on_each_replica(cluster, 1, release)
    processes = [psutil.Process(stream.replica.pid) for stream in streams]
    with ThreadPoolExecutor(len(streams)) as threads, open_websocket(cluster.urls[1]) as socket:
        cuts = threads.map(time_of_cut, streams)
        # With a canary, the time for starting the new replicas is not part of the measurement.
        deploy(cluster, APP, GENERATOR, revision="new", rollout={"canary": {"replicas": "all"}, "min_healthy_time": 0})
        start = time.monotonic()
        cluster.mosectl("rollout", "promote", PIPELINE)
        with pytest.raises(ConnectionClosed):
            socket.recv(TIMEOUT)
        for cut in [time.monotonic(), *cuts]:
            assert drain_timeout <= cut - start < 10 * drain_timeout
    wait_for_exit(processes)
    assert serving_revisions(cluster) == {"new"}


@pytest.mark.long
def test_update_on_full_gpus_waits_for_drain_timeout(cluster: Cluster, release: Path, tmp_path: Path) -> None:
    # The time limit of a step does not include `drain_timeout`.
    drain_timeout, step_timeout = 30, 20
    locks = tmp_path / "gpus"
    locks.mkdir()
    stages = [stage | {"replicas": GPUS // 2, "gpus": 1, "env": {"GPU_LOCKS": locks}} for stage in (APP, GENERATOR)]
    settings = {"drain_timeout": f"{drain_timeout}s"}
    deploy(cluster, *stages, **settings)
    streams = open_stream_on_each_replica(cluster, GPUS // 2, release)
    with ThreadPoolExecutor(len(streams) + 1) as threads:
        cuts = threads.map(time_of_cut, streams)
        start = time.monotonic()
        update = threads.submit(deploy, cluster, *stages, revision="new", step_timeout=step_timeout, **settings)
        wait_until(lambda: serving_revisions(cluster) and update.done(), "the update ends while requests succeed")
        update.result()
        assert min(cuts) - start >= drain_timeout
    assert serving_revisions(cluster) == {"new"}
    assert {file.name for file in locks.iterdir()} == set(map(str, range(GPUS))), "each GPU has one process at a time"
