"""The spans of each kind of request, in a cluster with two nodes."""

import json
import sys
from concurrent.futures import ThreadPoolExecutor

import pytest
from kit import Cluster, fetch
from kit.otlp import Receiver
from traces.support import CALLER_PATHS, CLIENT_SPAN, SCRIPT, post, traceparent


@pytest.fixture(scope="module")
def receiver():
    with Receiver() as receiver:
        yield receiver


def worker(name, **settings):
    return {"name": name, "worker": f"traced:{name.title()}", "timeout": "60s", **settings}


@pytest.fixture(scope="module")
def cluster(receiver):
    stages = [
        worker("plain", preload=True),
        worker("pairs", max_batch_size=2, max_wait="50s"),
        worker("lists", max_batch_size=2),
        worker("generator"),
        worker("steps", max_batch_size=2),
        worker("events"),
        worker("caller", calls={"plain": "plain", "engine": "engine"}, anti_affinity=["plain", "engine"]),
        {"name": "engine", "engine": f"{sys.executable} engine.py {{port}}"},
    ]
    routes = [{"path": f"/{name}", "stages": [name]} for name in ("plain", "pairs", "lists", "steps", "caller")]
    routes += [{"path": f"/{name}", "stages": ["plain", name]} for name in ("generator", "events")]
    routes += [{"path": "/v1", "stages": ["engine"], "models": ["echo"]}]
    with Cluster(env=receiver.env) as cluster:
        cluster.start_member()
        for number in (1, 2):
            cluster.start_agent(number, "--worker-env=OTEL_*")
        cluster.start_gateway(1, "--access-log")
        cluster.start_gateway(2, "--otlp-endpoint=")
        cluster.wait_until_ready()
        cluster.deploy({"pipeline": "p", "source": SCRIPT.parent, "timeout": "60s", "stages": stages, "routes": routes})
        yield cluster


def test_one_trace_follows_calls_to_another_node(cluster, receiver):
    trace, response = post(f"{cluster.url}/caller", tracestate="vendor=1")
    root, caller, call, plain, engine_call, engine, own, _ = receiver.wait_for(trace, "POST /caller", *CALLER_PATHS)
    assert all(path.startswith("POST /caller") for path in receiver.tree(trace))
    assert root.parent == CLIENT_SPAN
    here, there = caller.attributes["mosec.node"], plain.attributes["mosec.node"]
    assert call.attributes["mosec.node"] == here != there == engine.attributes["mosec.node"]
    result = json.loads(response.body)
    assert result["context"] == traceparent(trace, root.id)
    assert result["plain"] == dict.fromkeys(["header", "context"], traceparent(trace, call.id))
    assert result["engine"]["traceparent"] == traceparent(trace, engine_call.id)
    assert result["engine"]["tracestate"] == own.message.trace_state == "vendor=1"
    nested = [span.message for span in (root, call, plain)]
    times = [span.start_time_unix_nano for span in nested] + [span.end_time_unix_nano for span in reversed(nested)]
    assert times == sorted(times)


def test_worker_with_an_exporter_is_a_fork(cluster):
    assert "a fork of the template" in cluster.mosectl("logs", "p", "--stage=plain")


def test_root_has_the_facts_of_the_access_log_and_no_content(cluster, receiver):
    url, data = f"{cluster.url}/v1/completions?key=private", {"model": "echo", "prompt": "private"}
    trace, response = post(url, data, authorization="Bearer private")
    root, *_ = receiver.wait_for(trace, "POST /v1", "engine queue", "engine worker")
    assert json.loads(response.body)["traceparent"] == traceparent(trace, root.id)
    expected = {
        "service.name": "mosec",
        "url.path": "/v1/completions",
        "http.response.status_code": 200,
        "mosec.pipeline": "p",
        "mosec.request_id": response.headers["x-request-id"],
        "gen_ai.request.model": "echo",
        "gen_ai.usage.input_tokens": 3,
        "gen_ai.usage.output_tokens": 5,
    }
    assert root.attributes.items() >= expected.items() and "private" not in str(root)
    cluster.wait_until(lambda: f'"trace_id":"{trace}"' in cluster.daemons["gateway-1"].output, "the line in the log")


@pytest.mark.parametrize(
    ("route", "paths"),
    [
        ("generator", ["plain worker", "in plain", "outer > first", "outer > second", "last"]),
        ("events", ["plain worker", "in plain", "in events"]),
        ("steps", ["in start", "in step"]),
        ("lists", ["in group [1, 2]", "in group [3, 4]"]),
    ],
)
def test_each_kind_of_worker_continues_the_trace_of_each_request(cluster, receiver, route, paths):
    for _ in range(2):
        trace, _ = post(f"{cluster.url}/{route}", [1, 2, 3, 4])
        receiver.wait_for(trace, f"POST /{route}", f"{route} queue", f"{route} worker", *paths)


def post_pair(cluster, *flags):
    with ThreadPoolExecutor() as threads:
        return list(threads.map(lambda each: post(f"{cluster.url}/pairs", flags=each)[0], flags))


def test_requests_of_a_batch_link_to_each_other(cluster, receiver):
    found = [receiver.wait_for(trace, "POST /pairs", "Pairs.forward") for trace in post_pair(cluster, "01", "01")]
    found.sort(key=lambda spans: spans[1].message.start_time_unix_nano)
    (_, first), (other_root, other) = found
    assert (first.links, other.links) == ([other_root.id], [first.id])
    receiver.wait_for(first.trace, "POST /pairs", "Pairs.forward > in pairs")


def test_batch_belongs_to_its_sampled_request(cluster, receiver):
    receiver.wait_for(post_pair(cluster, "00", "01")[1], "POST /pairs", "in pairs")


def test_failures_are_marked_without_their_text(cluster, receiver):
    trace, _ = post(f"{cluster.url}/caller", "fail", status=500)
    for span in receiver.wait_for(trace, "POST /caller", *CALLER_PATHS[1:3]):
        assert span.message.status.code == span.message.status.STATUS_CODE_ERROR and "private" not in str(span)


def test_each_attempt_of_an_engine_has_a_span(cluster, receiver):
    trace, _ = post(f"{cluster.url}/v1/completions", {"model": "echo", "prompt": "drop"})

    def errors():
        spans = [span for span in receiver.spans if (span.trace, span.name) == (trace, "engine worker")]
        return [span.attributes.get("error.type") for span in spans]

    cluster.wait_until(lambda: errors() == ["replica_lost", None], "two attempts")


@pytest.mark.parametrize("parent", ["", "nonsense", "caf\xe9", traceparent("0" * 32)])
def test_invalid_parent_begins_a_new_trace(cluster, receiver, parent):
    _, response = post(f"{cluster.url}/plain", traceparent=parent, tracestate="vendor=1")
    root, own = receiver.wait_for(json.loads(response.body)["context"].split("-")[1], "POST /plain", "in plain")
    assert (root.parent, own.message.trace_state) == ("", "")


def test_pages_and_requests_that_are_not_sampled_have_no_spans(cluster, receiver):
    trace, response = post(f"{cluster.url}/caller", flags="00")
    assert json.loads(response.body)["plain"]["context"].split("-")[1::2] == [trace, "00"]
    for path in ("/healthz", "/metrics", "/openapi/metadata.json"):
        fetch(cluster.url + path, headers={"traceparent": traceparent(trace)})
    # Each process sends its spans in order.
    receiver.wait_for(post(f"{cluster.url}/caller")[0], "POST /caller", *CALLER_PATHS)
    assert not receiver.tree(trace)


def test_gateway_without_traces_passes_the_parent_on_unchanged(cluster, receiver):
    trace, response = post(f"{cluster.urls[1]}/caller")
    result = json.loads(response.body)
    assert result["plain"] == {"header": traceparent(trace), "context": None} and result["context"] is None
    assert result["engine"]["traceparent"] == traceparent(trace) and "mosec-traced" not in result["engine"]
    receiver.wait_for(post(f"{cluster.url}/caller")[0], "POST /caller", *CALLER_PATHS)
    assert not receiver.tree(trace)
