"""Planned changes lose no request, even if its callees look idle because it pauses between two calls."""

import contextlib
from collections.abc import Iterator

import pytest
from calls.support import ADD, PARTS, Hold, Pipeline, caller, on_node, result
from kit import Load, fetch, is_running, wait_until

NESTED = (caller("inner"), caller("add", name="inner"), ADD)
GPU = {"gpus": 1}


@contextlib.contextmanager
def paused_request(pipeline: Pipeline, hold: Hold) -> Iterator[int]:
    """Yields the process of a caller that pauses during the block. It must then finish without a retry."""
    request = pipeline.send(do="loop", rounds=20, seconds=0.05, pause=hold)
    pid = hold.wait_for_process()
    yield pid
    hold.release()
    assert (result(request)["n"], result(request)["caller"]) == (20, pid)


def wait_until_draining(pipeline: Pipeline, pid: int) -> None:
    wait_until(lambda: pid not in pipeline.ready("top"), "a draining caller")


def test_rollout_stops_callers_before_their_callees(pipeline: Pipeline, hold: Hold) -> None:
    pipeline.deploy(*(stage | on_node(node) for stage, node in zip(NESTED, (1, 2, 1), strict=True)))
    [callee] = pipeline.ready("add")
    with pipeline.load() as load:
        with paused_request(pipeline, hold) as pid:
            # The stages get other indexes, too.
            pipeline.deploy(ADD, caller("add"), revision="new")
            wait_until_draining(pipeline, pid)
            load.wait_for_responses(10)
            assert pipeline.call()["revision"] == "new"
        load.wait_until(lambda: not is_running(callee), "the end of the old revision")


def test_agent_stops_callers_before_their_callees(pipeline: Pipeline, hold: Hold) -> None:
    pipeline.deploy(*(stage | on_node(1) for stage in NESTED))
    agent = pipeline.cluster.daemons["agent-1"]
    with paused_request(pipeline, hold) as pid:
        agent.process.terminate()
        wait_until_draining(pipeline, pid)
    agent.result()


@pytest.mark.long
def test_agent_stops_under_load(pipeline: Pipeline, hold: Hold) -> None:
    pipeline.deploy(*(stage | {"replicas": 2} for stage in NESTED))
    with pipeline.load() as load:
        with paused_request(pipeline, hold) as pid:
            agent = pipeline.cluster.daemons[pipeline.ready("top")[pid]]
            agent.process.terminate()
            wait_until_draining(pipeline, pid)
        agent.result()
        load.wait_for_responses(10)


@pytest.mark.long
def test_caller_on_a_drained_node_reaches_callees_that_have_moved(pipeline: Pipeline, hold: Hold) -> None:
    pipeline.deploy(*NESTED)
    [(callee, node)] = pipeline.ready("add").items()
    with pipeline.load() as load:
        with paused_request(pipeline, hold) as pid:
            assert pipeline.ready("top") == {pid: node}
            pipeline.cluster.start_mosectl("node", "drain", node)
            wait_until_draining(pipeline, pid)
            load.wait_until(lambda: callee not in pipeline.ready("add"), "a callee that has moved")
            load.wait_for_responses(10)
        load.wait_until(lambda: not is_running(pid) and not is_running(callee), "an empty node")


@pytest.mark.long
def test_canary_calls_its_own_revision_and_yields_if_it_loses_a_callee(pipeline: Pipeline) -> None:
    top = caller("add") | on_node(1)
    pipeline.deploy(top, ADD | on_node(1))
    rollout = {"canary": {"weight": "50%"}, "min_healthy_time": 0}
    with pipeline.load():
        pipeline.deploy(top, ADD | on_node(2), revision="new", rollout=rollout)
        # The caller compares the revision of each result with its own.
        assert {pipeline.call(do="loop", rounds=5)["revision"] for _ in range(50)} == {"old", "new"}
    pipeline.cluster.stop("agent-2")
    wait_until(lambda: all(b"old" in fetch(pipeline.url, b'{"n": 0}').body for _ in range(10)), "no canary")


@pytest.mark.long
def test_rollout_in_place_waits_for_the_caller(pipeline: Pipeline, hold: Hold) -> None:
    pipeline.deploy(caller("add"), ADD | GPU)
    with paused_request(pipeline, hold) as pid:
        pipeline.cluster.start_mosectl("rollout", "restart", "test", "--in-place")
        wait_until_draining(pipeline, pid)
    wait_until(lambda: pipeline.send().result().status == 200, "the new revision")


@pytest.mark.long
def test_gpu_turn_waits_for_the_caller(pipeline: Pipeline, hold: Hold) -> None:
    other = Pipeline(pipeline.cluster, "other")
    for each in (other, pipeline):
        each.deploy(caller("add") | on_node(2), ADD | GPU, idle_timeout="1h")
    with paused_request(pipeline, hold):
        waiting = other.send()
        wait_until(lambda: pipeline.revisions()[0]["activity"] == "stopping", "the end of the turn")
        assert not waiting.done()
    assert result(waiting)["n"] == pipeline.call()["n"] == 1


@pytest.mark.long
def test_only_the_slow_callee_grows(pipeline: Pipeline) -> None:
    stages = (caller("add", "parts"), ADD | {"max_batch_size": 1}, PARTS)
    pipeline.deploy(*(stage | {"max_replicas": 2} for stage in stages))
    with Load(*[lambda: pipeline.call(do="each_callee", seconds=0.2)] * 4) as load:
        load.wait_until(lambda: len(pipeline.ready("add")) == 2, "a second replica", pause=0.5)
        load.wait_for_responses(5)
        assert [stage["replicas"] for stage in pipeline.revisions()[0]["stages"]] == [1, 2, 1]
        note = pipeline.cluster.run_mosectl("scale", "test", "add=1").stderr
        assert "stage add scales with its load, and its minimum is now 1" in note
