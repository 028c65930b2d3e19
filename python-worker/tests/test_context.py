"""Sends the same request to each kind of worker, and compares all public attributes of their `ctx`."""

import json
import re
import shutil
import time
from pathlib import Path
from typing import NamedTuple

import pytest
from kit import TIMEOUT, Cluster, Service, fetch, otlp, wait_until
from websockets.sync.client import connect

from mosec import Context

pytestmark = pytest.mark.slow
SCRIPT = Path(__file__).with_name("context_service.py")
# The timeouts of the pipeline, of each stage and of a job. They differ, so that a deadline shows its source.
PIPELINE_HOURS = 2
STAGE_HOURS = 1
JOB_HOURS = 24
KEY = "the-key-of-ann-for-tests"
TRACE = "4bf92f3577b34da6a3ce929d0e0e4736"
QUERY = "?a=1&b=%C3%A9+x&a=2&empty="
HEADERS = {"X-Listed": "caf\xe9, b", "x-unlisted": "c", "traceparent": f"00-{TRACE}-00f067aa0ba902b7-01"}
HEADERS |= {"x-request-id": "order-17", "mosec-client-x-request-id": "not for workers"}
BODY = json.dumps({"inputs": [{"name": "x", "datatype": "FP32", "shape": [1], "data": [1]}], "parameters": {"p": 1}})

# The kinds of worker, by their routes.
WITH_BATCHES = ["/plain", "/batches", "/groups", "/later", "/async"]
WITH_CONNECTIONS = ["/concurrent", "/later-concurrent", "/generator", "/async-generator", "/steps", "/caller"]
CALLEES = ["/callee", "/concurrent-callee"]
CONCURRENT_TENSORS = "/v2/models/concurrent"
TENSORS = ["/v2/models/plain", "/v2/models/batches", CONCURRENT_TENSORS]
EVENTS = "/events"
SOCKET = "/socket"


def differences(route):
    """Returns all attributes in which a kind of worker differs from a plain one."""
    found = {}
    if route in TENSORS:
        found["parameters"] = {"p": 1}
    if route in CALLEES:
        # A call has none of the client's headers, and neither its method nor its query.
        found |= {"headers": {}, "method": "POST", "query": []}
    if route == "/concurrent-callee":
        found["headers"] = {"x-request-id": "that of the gateway"}
    if route in [*WITH_CONNECTIONS, CONCURRENT_TENSORS, SOCKET, *CALLEES]:
        # A worker with connections applies the timeout of its stage, and a call has the deadline of its caller.
        found |= {"deadline": STAGE_HOURS, "remaining": STAGE_HOURS}
    return found


class Client(NamedTuple):
    url: str
    key: str

    def headers(self):
        return HEADERS | {"authorization": f"Bearer {self.key}"}

    def send(self, route, method, **headers):
        path = f"{route}/infer" if route in TENSORS else route
        body = None if method == "GET" else BODY.encode()
        return fetch(self.url + path + QUERY, body, self.headers() | headers, method)

    def ask(self, route, method):
        started = time.monotonic()
        response = self.send(route, method)
        assert response.status == 200, response
        return read_context(response.body.decode(), started, route, response.headers["x-request-id"])

    def ask_socket(self):
        started = time.monotonic()
        url = self.url.replace("http", "ws") + SOCKET + QUERY
        with connect(url, additional_headers=self.headers(), open_timeout=TIMEOUT, proxy=None) as socket:
            return read_context(socket.recv(TIMEOUT), started, SOCKET, socket.response.headers["x-request-id"])

    def ask_as_job(self, route):
        started = time.monotonic()
        submitted = self.send(route, "POST", prefer="respond-async")
        assert submitted.status == 202, submitted
        url = f"{self.url}{submitted.headers['location']}/result"
        wait_until(lambda: fetch(url, None, self.headers()).status != 409, "the job has ended")
        result = fetch(url, None, self.headers())
        assert result.status == 200, result
        job_id = json.loads(submitted.body)["id"]
        return read_context(result.body.decode(), started, route, result.headers["x-request-id"], job_id)


def read_context(text, started, route, request_id, job_id=None):
    """Returns the attributes in a response, with times in hours. Checks and replaces those of only this request."""
    context = json.loads(bytes.fromhex(re.search(r"ctx_([0-9a-f]+)", text)[1]))
    assert context.keys() == {name for name in dir(Context) if not name.startswith("_")}
    assert context["path"] == route
    assert context["request_id"] == request_id
    assert context["job_id"] == job_id
    assert re.fullmatch(f"00-{TRACE}-[0-9a-f]{{16}}-01", context["traceparent"])
    if context["headers"].get("x-request-id") == request_id:
        context["headers"]["x-request-id"] = "that of the gateway"
    context |= dict.fromkeys(["path", "request_id", "job_id", "traceparent"], "checked")
    context["deadline"] = round((context["deadline"] - started) / 3600)
    context["remaining"] = round(context["remaining"] / 3600)
    return context


@pytest.fixture(scope="module", params=[pytest.param("standalone", marks=pytest.mark.long), "cluster"])
def client(request, tmp_path_factory):
    directory = tmp_path_factory.mktemp("context")
    timeout = f"--timeout={PIPELINE_HOURS}h"
    keys = {"MOSEC_KEYS": f"{KEY} name=ann"}
    with otlp.Receiver() as traces:
        if request.param == "standalone":
            with Service(directory, SCRIPT, timeout, env=keys | traces.env) as service:
                yield Client(service.url, KEY)
            return
        with Cluster() as cluster:
            cluster.up("--agents=2", "--data-dir=data", f"--otlp-endpoint={traces.url}")
            key = cluster.mosectl("key", "create", "--name", "ann")
            cluster.mosectl("deploy", shutil.copy(SCRIPT, directory), "--name=context", "--", timeout, env=keys)
            yield Client(cluster.url, key)


@pytest.mark.parametrize("method", ["GET", "POST", "PUT"])
def test_a_plain_worker_sees_the_request(client, method):
    length = {} if method == "GET" else {"content-length": str(len(BODY))}
    expected = {
        "method": method,
        "query": [["a", "1"], ["b", "é x"], ["a", "2"], ["empty", ""]],
        "headers": {"x-listed": "café, b", "x-request-id": "order-17"} | length,
        "key_name": "ann",
        "batch_key": None,
        "parameters": {},
        "cancelled": False,
        "deadline": PIPELINE_HOURS,
        "remaining": PIPELINE_HOURS,
    }
    context = client.ask("/plain", method)
    assert {name: context[name] for name in expected} == expected


@pytest.mark.parametrize("method", ["GET", "POST", "PUT"])
@pytest.mark.parametrize("route", [*WITH_BATCHES, *WITH_CONNECTIONS, *CALLEES, EVENTS])
def test_each_kind_sees_the_same_as_a_plain_worker(client, route, method):
    assert client.ask(route, method) == client.ask("/plain", method) | differences(route)


@pytest.mark.parametrize("route", ["/plain", *WITH_CONNECTIONS])
def test_without_an_id_of_the_client_only_connections_have_that_of_the_gateway(client, route):
    headers = client.headers()
    del headers["x-request-id"]
    response = fetch(client.url + route, BODY.encode(), headers)
    context = read_context(response.body.decode(), time.monotonic(), route, response.headers["x-request-id"])
    assert context["headers"].get("x-request-id") == (None if route == "/plain" else "that of the gateway")


@pytest.mark.parametrize("route", TENSORS)
def test_a_worker_with_tensors_sees_the_same_as_a_plain_worker(client, route):
    """The protocol has only `POST` for inference."""
    assert client.ask(route, "POST") == client.ask("/plain", "POST") | differences(route)


def test_a_websocket_sees_the_same_as_a_plain_worker(client):
    """Its handshake is a `GET`."""
    assert client.ask_socket() == client.ask("/plain", "GET") | differences(SOCKET)


@pytest.mark.parametrize("route", [*WITH_BATCHES, *WITH_CONNECTIONS, *CALLEES, *TENSORS])
def test_a_job_differs_only_in_its_id_and_its_deadline(client, route):
    """An `SSEWorker` and a WebSocket cannot have jobs."""
    plain_job = client.ask("/plain", "POST") | {"deadline": JOB_HOURS, "remaining": JOB_HOURS}
    assert client.ask_as_job(route) == plain_job | differences(route)
