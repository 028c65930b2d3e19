"""Failures of callees, callers, nodes and the control plane."""

import os
import signal

import pytest
from calls.support import ADD, CALLEES, ENGINE, PARTS, Hold, Pipeline, caller, on_node, result
from kit import Cluster, fetch, wait_until

TWO = {"replicas": 2}


@pytest.fixture(scope="module")
def star(shared_cluster: Cluster) -> Pipeline:
    """One caller, with two replicas of each kind of callee."""
    pipeline = Pipeline(shared_cluster)
    pipeline.deploy(caller(*CALLEES), ADD | TWO, PARTS | TWO, ENGINE | TWO)
    return pipeline


@pytest.mark.parametrize("callee", CALLEES)
def test_call_runs_again_if_its_callee_is_killed(star: Pipeline, callee: str, hold: Hold) -> None:
    with star.load(**CALLEES[callee]) as load:
        load.wait_for_responses(2)
        request = star.send(hold=hold, **CALLEES[callee])
        os.kill(hold.wait_for_process(), signal.SIGKILL)
        hold.release()
        assert (result(request)["n"], len(hold.entries())) == (1, 2)
        load.wait_for_responses(5)


def test_killed_caller_cancels_its_calls_and_a_retry_repeats_them(star: Pipeline, hold: Hold) -> None:
    pid = star.call()["caller"]
    with star.load() as load:
        request = star.send(to="parts", hold=hold)
        hold.wait_for_process()
        os.kill(pid, signal.SIGKILL)
        hold.wait_for("cancelled")
        hold.release()
        assert (result(request)["n"], len(hold.entries())) == (1, 2)
        load.wait_for_responses(5)


@pytest.mark.parametrize("callee", ["parts", "engine"])
def test_stream_that_has_begun_raises_an_error(star: Pipeline, callee: str, hold: Hold) -> None:
    request = star.send(do="stream", hold_stream=hold, **CALLEES[callee])
    hold.wait_for("received")
    os.kill(hold.wait_for_process(), signal.SIGKILL)
    assert result(request)["parts"] == [1]
    assert result(request)["status"] >= 500


@pytest.mark.parametrize("callee", ["parts", "engine"])
def test_forward_runs_again_if_a_stream_breaks_before_the_response(star: Pipeline, callee: str, hold: Hold) -> None:
    request = star.send(do="stream", hold_stream=hold, uncaught=True, **CALLEES[callee])
    hold.wait_for("received")
    os.kill(hold.wait_for_process(), signal.SIGKILL)
    hold.release()
    assert (result(request), len(hold.entries())) == ({"parts": [1]}, 2)


@pytest.mark.parametrize("callee", ["parts", "engine"])
def test_awaited_call_runs_again_after_its_first_part(star: Pipeline, callee: str, hold: Hold) -> None:
    request = star.send(hold_stream=hold, **CALLEES[callee])
    os.kill(hold.wait_for_process(), signal.SIGKILL)
    hold.release()
    assert (result(request)["n"], len(hold.entries())) == (1, 2)


def test_call_to_an_engine_is_not_repeated_unless_it_is_harmless(star: Pipeline, hold: Hold) -> None:
    request = star.send(to="engine", path="/orders", hold=hold)
    os.kill(hold.wait_for_process(), signal.SIGKILL)
    hold.release()
    assert request.result().status >= 500
    assert len(hold.entries()) == 1


def test_request_that_breaks_two_streams_is_not_repeated(pipeline: Pipeline, hold: Hold) -> None:
    pipeline.deploy(caller("parts"), PARTS | TWO)
    request = pipeline.send(do="stream", hold_stream=hold, uncaught=True)
    hold.wait_for("received")
    os.remove(f"{hold}/received")
    os.kill(first := hold.wait_for_process(), signal.SIGKILL)
    (second,) = wait_until(lambda: set(hold.entries()) - {first}, "the second attempt")
    hold.wait_for("received")
    os.kill(second, signal.SIGKILL)
    assert (request.result().status, request.result().headers["x-should-retry"]) == (503, "false")


@pytest.mark.parametrize("victim", ["add", pytest.param("parts", marks=pytest.mark.long), "top"])
def test_no_request_fails_if_a_node_is_killed(pipeline: Pipeline, victim: str, hold: Hold) -> None:
    callee = PARTS if victim == "parts" else ADD
    # Only the victim runs on the second node.
    stages = [stage | (TWO if stage["name"] == victim else on_node(1)) for stage in (caller(callee["name"]), callee)]
    slots = {"max_batch_size": 1, "max_concurrency": 1}
    pipeline.deploy(*(stage | slots if stage["name"] == victim else stage for stage in stages))
    with pipeline.load() as load:
        load.wait_for_responses(2)
        place = {"pause" if victim == "top" else "hold": hold}
        requests = [pipeline.send(do="loop", rounds=2, **place) for _ in range(20)]
        load.wait_until(lambda: len(set(hold.entries())) == 2, "a held request on each node")
        pipeline.cluster.kill("agent-2")
        hold.release()
        assert {result(request)["n"] for request in requests} == {2}
        load.wait_for_responses(5)


def test_callee_without_a_replica_makes_the_route_unhealthy(pipeline: Pipeline) -> None:
    pipeline.deploy(caller("inner") | on_node(1), caller("add", name="inner") | on_node(1), ADD | on_node(2))
    cluster = pipeline.cluster
    health = f"{cluster.url}/healthz?route=/test"
    assert fetch(health).status == 200
    cluster.stop("agent-2")
    assert pipeline.send().result().status == 503
    wait_until(lambda: b"stage add of pipeline test has no ready" in fetch(health).body, "an unhealthy route")
    assert pipeline.revisions()[0]["outage"] == "stage add has no ready worker"
    cluster.start_agent(2)
    wait_until(lambda: fetch(health).status == pipeline.send().result().status == 200, "a healthy route")


def test_idle_timeout_holds_only_the_calls_while_a_callee_restarts(pipeline: Pipeline, tmp_path) -> None:
    callers = [stage | {"timeout": "3s"} for stage in (caller("inner"), caller("add", name="inner"))]
    pipeline.deploy(*callers, ADD | {"args": {"hold_start": str(tmp_path)}}, idle_timeout="1h")
    (tmp_path / "slow").touch()
    os.kill(*pipeline.ready("add"), signal.SIGKILL)
    wait_until(lambda: not pipeline.ready("add"), "the loss of the callee")
    held = pipeline.send()
    health = f"{pipeline.cluster.url}/healthz?route=/test"
    wait_until(lambda: fetch(health).status == 503, "an unhealthy route")  # takes longer than the timeouts
    assert fetch(health).body == b"/test: stage add of pipeline test has no ready worker\n"
    assert pipeline.revisions()[0]["outage"] == "stage add has no ready worker"
    assert pipeline.call(do="fallback") == "fallback"
    (tmp_path / "slow").unlink()
    assert result(held)["n"] == 1


@pytest.mark.parametrize("depth", [1, 2])
def test_held_requests_do_not_expire_behind_each_other(pipeline: Pipeline, depth: int) -> None:
    callers = [caller("add")] if depth == 1 else [caller("inner"), caller("add", name="inner")]
    stages = [stage | {"timeout": "2s"} | on_node(1 + index) for index, stage in enumerate(callers)]
    # The callee needs 6 s for all requests.
    pipeline.deploy(*stages, ADD | {"max_batch_size": 1} | on_node(1), idle_timeout="2s")
    wait_until(lambda: "stopped" in pipeline.cluster.mosectl("status"), "the stop")
    held = [pipeline.send(seconds=0.3) for _ in range(20)]
    assert [request.result().status for request in held] == [200] * 20


@pytest.mark.long
def test_idle_timeout_holds_the_calls_to_one_of_two_callees_that_loses_its_node(pipeline: Pipeline) -> None:
    pipeline.deploy(caller("add", "parts") | on_node(1), ADD | on_node(2), PARTS | on_node(1), idle_timeout="1h")
    pipeline.cluster.kill("agent-2")
    health = f"{pipeline.cluster.url}/healthz?route=/test"
    wait_until(lambda: fetch(health).status == 503, "an unhealthy route")
    held = pipeline.send()
    assert [pipeline.call(do="fallback") for _ in range(6)] == ["fallback"] * 6
    pipeline.cluster.start_agent(2)
    assert result(held)["n"] == 1


@pytest.mark.long
def test_idle_timeout_holds_requests_if_the_only_callee_loses_its_node(pipeline: Pipeline) -> None:
    pipeline.deploy(caller("add") | on_node(1), ADD | on_node(2), idle_timeout="1h")
    pipeline.cluster.kill("agent-2")
    health = f"{pipeline.cluster.url}/healthz?route=/test"
    wait_until(lambda: fetch(health).body.startswith(b"/test: pipeline test "), "a pipeline that is not active")
    held = pipeline.send()
    pipeline.cluster.start_agent(2)
    assert result(held)["n"] == 1


def test_callee_with_one_attempt_does_not_run_again(shared_cluster: Cluster, hold: Hold) -> None:
    pipeline = Pipeline(shared_cluster, "single")
    pipeline.deploy(caller("parts"), PARTS | {"attempts": 1})
    request = pipeline.send(hold_stream=hold)
    os.kill(hold.wait_for_process(), signal.SIGKILL)
    hold.release()
    assert (request.result().status, len(hold.entries())) == (503, 1)


def test_full_queue_rejects_calls_and_others_need_no_control_plane(pipeline: Pipeline, hold: Hold) -> None:
    pipeline.deploy(caller("add") | on_node(1), ADD | {"max_batch_size": 1} | on_node(2), capacity=8)
    assert pipeline.send(do="fan_out", count=100, hold=hold).result().status == 429
    hold.release()
    wait_until(lambda: pipeline.send().result().status == 200, "room in the queue")
    with pipeline.load() as load:
        pipeline.cluster.kill("member-1")
        load.wait_for_responses(20)


def test_at_most_once_also_forbids_a_retry_by_the_client(shared_cluster: Cluster, hold: Hold) -> None:
    pipeline, once = Pipeline(shared_cluster, "once"), {"delivery": "at_most_once"}
    pipeline.deploy(caller("add") | once, ADD | once)
    request = pipeline.send(hold=hold)
    os.kill(hold.wait_for_process(), signal.SIGKILL)
    hold.release()
    assert request.result().status >= 500
    assert (request.result().headers["x-should-retry"], len(hold.entries())) == ("false", 1)
