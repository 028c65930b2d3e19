"""Graphs of calls in a healthy cluster."""

import contextlib
import json
import re
from http.client import HTTPConnection
from pathlib import Path

import pytest
from calls.support import ADD, CALLEES, ENGINE, PARTS, Hold, Pipeline, caller, on_node, result
from kit import Cluster, call, fetch

ONE_SLOT = {"max_concurrency": 1}


@pytest.fixture(scope="module", params=[2, pytest.param(1, marks=pytest.mark.long)], ids=["two nodes", "one node"])
def diamond(shared_cluster: Cluster, request: pytest.FixtureRequest) -> Pipeline:
    """Each stage has one slot. With two nodes, each call goes to the other node."""
    pipeline = Pipeline(shared_cluster, f"diamond-{request.param}")
    sides = [caller("add", name=name) | ONE_SLOT | on_node(request.param) for name in ("left", "right")]
    pipeline.deploy(caller("left", "right") | ONE_SLOT | on_node(1), *sides, ADD | {"max_batch_size": 1} | on_node(1))
    return pipeline


@pytest.fixture(scope="module")
def star(shared_cluster: Cluster) -> Pipeline:
    """One caller, with each kind of callee on the other node."""
    pipeline = Pipeline(shared_cluster, "star")
    callees = [stage | on_node(2) for stage in (ADD, PARTS | ONE_SLOT, ENGINE | ONE_SLOT)]
    routes = [{"path": "/star"}, {"path": "/add", "stages": ["add"]}]
    pipeline.deploy(caller(*CALLEES) | on_node(1), *callees, routes=routes)
    return pipeline


def test_concurrent_requests_pass_a_diamond(diamond: Pipeline) -> None:
    for n, request in enumerate([diamond.send(do="each_callee", n=n) for n in range(20)]):
        request_id = request.result().headers["x-request-id"]
        assert [(each["n"], each["id"]) for each in result(request)] == [(n + 1, request_id)] * 2


@pytest.mark.parametrize("rounds", [20, pytest.param(1000, marks=pytest.mark.long)])
def test_loop_of_nested_calls_finishes(diamond: Pipeline, rounds: int) -> None:
    assert diamond.call(do="loop", rounds=rounds)["n"] == rounds


def test_one_server_timing_header_has_all_stages(diamond: Pipeline) -> None:
    body = b'{"do": "each_callee", "n": 0}'
    timing = fetch(diamond.url, body, {"mosec-trace": "1"}).headers["server-timing"]
    assert set(re.findall(r'desc="(\w+)"', timing)) == {"top", "left", "right", "add"}
    assert "server-timing" not in fetch(diamond.url, body).headers


@pytest.mark.long
def test_fan_out_fills_batches_and_lets_other_requests_pass(star: Pipeline) -> None:
    large = star.send(do="fan_out", count=10_000)
    others = []
    while not large.done():
        others += [star.call(), call(f"{star.cluster.url}/add", {"n": 0})]
    assert [each["n"] for each in result(large)] == list(range(1, 10_001))
    assert max(each["batch"] for each in result(large)) == ADD["max_batch_size"]
    assert {each["n"] for each in others} == {1}
    assert sum(each["batch"] > 1 for each in others) > 2, "they must share batches with the large request"


@pytest.mark.parametrize("callee", ["parts", "engine"])
def test_client_that_leaves_frees_the_slot_of_a_callee(star: Pipeline, callee: str, hold: Hold) -> None:
    item = {"do": "stream", "n": 0, "hold_stream": str(hold)} | CALLEES[callee]
    with contextlib.closing(HTTPConnection(star.cluster.addresses["gateway-1"])) as connection:
        connection.request("POST", "/star", json.dumps(item))
        hold.wait_for("received")
    hold.wait_for("cancelled")
    assert star.call(**CALLEES[callee])["n"] == 1


def test_commands_show_calls_and_check_the_classes(star: Pipeline, tmp_path: Path) -> None:
    cluster, file = star.cluster, tmp_path / "pipeline.yaml"
    assert "calls     top: engine as engine" in cluster.mosectl("describe", "star")
    file.write_text(json.dumps(star.manifest(caller() | {"calls": {"add": "parts"}}, PARTS)))
    assert "stages.top.calls.add: add -> parts" in cluster.mosectl("plan", file)
    file.write_text(json.dumps(star.manifest(PARTS | {"calls": {"unexpected": "add"}}, ADD)))
    assert re.search(r"stages\[0\].calls: .*unexpected", cluster.run_mosectl("plan", file, status=None).stderr)


def test_route_of_a_manifest_has_its_own_timeout(shared_cluster: Cluster, hold: Hold) -> None:
    pipeline = Pipeline(shared_cluster, "limits")
    routes = [
        {"path": "/limits"},
        {"path": "/limits/caller", "timeout": "200ms"},
        {"path": "/limits/batch", "stages": "add", "timeout": "200ms"},
    ]
    pipeline.deploy(caller("add"), ADD, routes=routes)
    for path in ("caller", "batch"):
        response = fetch(f"{pipeline.url}/{path}", json.dumps({"n": 0, "hold": str(hold)}).encode())
        assert response.status == 408 and response.headers["mosec-hint"].startswith("the limit is 200ms")
    assert "/limits/caller: top  timeout 200ms" in shared_cluster.mosectl("describe", "limits")
