"""Compares the responses to HTTP/2 requests."""

from harness import Run, case, detailed_decoding_errors
from harness.http2 import Http2Connection


@case(differs=detailed_decoding_errors("error"))
def test_http2_requests_share_a_connection(run: Run) -> None:
    """Several requests on one connection. A fast response overtakes a slow one."""
    options = ("--max-request-size", "40000")
    with run.serve("actor.py", *options) as service, Http2Connection(service.port) as client:
        run.record("GET /", client.request("GET", "/"), spec="200 MOSEC service")
        run.record("response", client.request("POST", "/inference", b"1"), spec="200 1")
        run.record("empty", client.request("POST", "/inference"), spec="200 no data provided")
        run.record("error", client.request("POST", "/inference", b"{"), spec="400 decoding error: decoding error")
        run.record("unknown path", client.request("POST", "/other", b"1"), spec="404 ")
        run.record("GET", client.request("GET", "/inference"), spec="405 ")
        run.record("large", client.request("POST", "/inference", b'"' + b"x" * 30_000 + b'"').status, spec=200)
        run.record("too large", client.request("POST", "/inference", b'"' + b"x" * 45_000 + b'"').summary())
        slow = client.send("POST", "/inference", b'{"wait for": "go"}')
        fast = client.send("GET", "/")
        run.record("fast response", client.receive(fast).summary(), spec="200 MOSEC service")
        service.release("go")
        run.record("slow response", client.receive(slow).status, spec=200)


@case()
def test_http2_supports_event_streams(run: Run) -> None:
    with run.serve("sse.py") as service, Http2Connection(service.port) as client:
        body = b'[{"send": "1"}, {"send": "2"}]'
        run.record("events", client.request("POST", "/inference", body), spec="200 data: 1\n\ndata: 2\n\n")
