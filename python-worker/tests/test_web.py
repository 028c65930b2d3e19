"""Tests status, headers, methods and request ids with every kind of worker, in a running service."""

import json
import re
from collections.abc import Iterator
from http.client import HTTPConnection
from pathlib import Path
from typing import Any

import msgspec
import pytest
from kit import ROOT, TIMEOUT, Program, Response, Service, fetch, wait_until
from processes import run_python

import mosec
import mosec.mixin
from mosec import HTTPError, Runtime, Server, Worker
from mosec._responses import failure
from mosec._service import openapi
from mosec.context import Query
from mosec.log import internal_logger

SCRIPT = ROOT / "tests/support/services/web.py"
ROUTES = ["/single", "/batch", "/async", "/concurrent", "/generator", "/steps", "/early", "/early-concurrent"]
every_route = pytest.mark.parametrize("route", ROUTES)


@pytest.fixture(scope="module")
def service(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Service]:
    with Service(tmp_path_factory.mktemp("web"), SCRIPT) as running:
        yield running


def post(service: Service, route: str, **data: Any) -> Response:
    return service.post(route, json.dumps(data).encode())


def count(service: Service, route: str, status: int) -> int:
    """Returns the number of requests with this status in the metrics."""
    lines = service.get("/metrics")[2].decode().splitlines()
    parts = ("mosec_gateway_requests_total{", f'route="{route}"', f'code="{status}"')
    return sum(int(line.split()[-1]) for line in lines if all(part in line for part in parts))


@every_route
def test_response_sets_status_headers_and_content_type(service: Service, route: str) -> None:
    given = {"X-A": "b", "content-length": "1", "keep-alive": "1", "x-request-id": "mine"}
    response = {"body": "é,b", "status": 201, "headers": given, "content_type": "text/csv"}
    status, headers, body = post(service, route, response=response)
    assert (status, body.decode()) == (201, "é,b")
    assert (headers["x-a"], headers["content-type"], headers["content-length"]) == ("b", "text/csv; charset=utf-8", "4")
    assert "keep-alive" not in headers and re.fullmatch("[0-9a-f]{16}", headers["x-request-id"])
    assert post(service, route, response={"status": 204})[::2] == (204, b"")
    wait_until(lambda: count(service, route, 201) == 1, "the request is counted by its status")


@every_route
def test_http_error_sets_status_headers_and_body(service: Service, route: str) -> None:
    error = {"status": 401, "detail": "who?", "headers": {"www-authenticate": "Bearer"}}
    status, headers, body = post(service, route, error=error)
    assert (status, body, headers["www-authenticate"]) == (401, b"who?", "Bearer")
    assert headers["content-type"] == "text/plain; charset=utf-8"
    status, headers, body = post(service, route, error={"status": 503, "detail": {"a": 1}})
    assert (status, headers["content-type"], json.loads(body)) == (503, "application/json", {"a": 1})
    assert post(service, route, error={"status": 404})[::2] == (404, b"Not Found")
    wait_until(lambda: count(service, route, 401) == 1, "the request is counted by its status")


@pytest.mark.parametrize("route", ["/single", "/concurrent"])
def test_invalid_responses_fail_with_500(service: Service, route: str) -> None:
    split = {"a": "b\n\nc"}
    for response in ({"status": 101}, {"status": 204, "body": "a"}, {"headers": split}):
        status, _, body = post(service, route, response=response)
        assert status == 500 and body.startswith(b"encoding error: "), response
    for error in ({"status": 200}, {"status": 401, "headers": split}):
        assert post(service, route, error=error)[::2] == (500, b"inference internal error")


@pytest.mark.parametrize("route", ["/single", "/concurrent"])
def test_list_repeats_a_header(service: Service, route: str) -> None:
    with service.post_json(route, {"response": {"headers": {"set-cookie": ["a=1", "b=2"]}}}) as response:
        assert response.headers.get_all("set-cookie") == ["a=1", "b=2"]


def test_requests_of_a_batch_get_their_own_responses_and_share_log_lines(service: Service) -> None:
    items = [{"error": {"status": 403}}, {"response": {"status": 202}}, {}]
    bodies = [json.dumps(item | {"log": f"item{index}"}).encode() for index, item in enumerate(items)]
    responses = service.post_all("/three", bodies)
    assert [status for status, _, _ in responses] == [403, 202, 200]
    (fields,) = service.wait_for_log("own item0 item1 item2", 1)
    assert sorted(fields["request_id"].split(",")) == sorted(headers["x-request-id"] for _, headers, _ in responses)


@pytest.mark.parametrize("route", ["/events", "/early-events"])
def test_response_is_the_last_event_of_a_stream_that_has_begun(service: Service, route: str) -> None:
    status, _, body = post(service, route, error={"status": 401, "detail": "who?"})
    assert status == 200 and body.endswith(b"event: error\ndata: SSE inference error: 401: Unauthorized: who?\n\n")
    assert service.get(f"{route}?page=a")[2].endswith(b"data: <h1>a</h1>\n\n")
    wait_until(lambda: count(service, route, 401) == 1, "the request is counted by its status")


@every_route
def test_query_is_the_data_of_a_request_without_a_body(service: Service, route: str) -> None:
    data = {"a": "é :", "next": ""}
    for method in ("GET", "DELETE"):
        status, _, body = fetch(f"{service.url}{route}?a=1&a=%C3%A9+:&next", method=method)
        assert (status, json.loads(body)) == (200, {"method": method, "data": data, "all": ["1", "é :"]})
    assert json.loads(service.get(route)[2]) == {"method": "GET", "data": {}, "all": []}
    assert json.loads(post(service, f"{route}?a=1", b=2)[2]) == {"method": "POST", "data": {"b": 2}, "all": ["1"]}


@every_route
def test_page_supports_get_and_head(service: Service, route: str) -> None:
    connection = HTTPConnection("127.0.0.1", service.port, timeout=TIMEOUT)
    for method, expected in (("HEAD", b""), ("GET", b"<h1>a</h1>")):
        connection.request(method, f"{route}?page=a")
        response = connection.getresponse()
        assert (response.status, response.read(), response.headers["content-length"]) == (200, expected, "10")
        assert response.headers["content-type"] == "text/html; charset=utf-8"
    connection.close()
    assert count(service, route, 499) == 0


def test_other_methods_are_not_allowed(service: Service) -> None:
    for method, route, allowed in (("PUT", "/steps", "GET,HEAD,POST,DELETE"), ("GET", "/post", "POST")):
        status, headers, _ = fetch(service.url + route, method=method)
        assert (status, headers["allow"]) == (405, allowed)
    assert service.post("/post", b"")[2] == b"no data provided"
    assert json.loads(service.post("/single", b"")[2])["data"] == {}, "the route lists its methods"
    paths = json.loads(service.get("/openapi/metadata.json")[2])["paths"]
    assert (list(paths["/single"]), list(paths["/post"])) == (["get", "post", "delete"], ["post"])


@every_route
def test_log_lines_have_the_request_id(service: Service, route: str) -> None:
    for text in (f"first{route}.", f"second{route}."):
        request_id = post(service, route, log=text)[1]["x-request-id"]
        assert service.wait_for_log(f"own {text}", 1)[0]["request_id"] == request_id
        line = f"INFO:library:other {text} request_id={request_id}\n"
        wait_until(lambda: line in service.output, line)  # noqa: B023 - called before the next iteration


def test_own_deserialize_also_gets_requests_without_a_body() -> None:
    class Strict(mosec.mixin.TypedMsgPackMixin):
        def forward(self, data: Search) -> None: ...

    with pytest.raises(mosec.DecodingError):
        Strict().deserialize_query(Query("text=a"))


def test_text_of_an_http_error_cannot_forge_log_lines(monkeypatch: pytest.MonkeyPatch) -> None:
    messages = []
    monkeypatch.setattr(internal_logger(), "log", lambda _level, _format, _label, text, **_: messages.append(text))
    _, payload = failure.report(HTTPError(404, "a\nforged"), "<worker>", "1")
    assert payload.endswith(b"a\nforged") and len(messages) == 1 and messages[0].endswith("a forged")


def test_line_of_a_large_batch_has_a_limited_number_of_ids(service: Service) -> None:
    service.post_all("/large", [b'{"log": "x"}'] * 40)
    (fields,) = service.wait_for_log("own" + " x" * 40, 1)
    assert len(fields["request_id"].split(",")) == 32


LOGGING = """
import logging, sys
from mosec import log
log.add_request_ids_to_other_loggers()
def write(format, message, stream=sys.stdout, **options):
    logging.basicConfig(format=format, stream=stream, force=True)
    logging.warning(message, **options)
write("%(message)s", "outside")
log.current_request_ids.set(lambda: "ID")
write("%(levelname)s %(message)s", "two\\nlines")
write("%(request_id)s %(message)s", "placed")
write("%(request_id)s %(message)s", "own", extra={"request_id": 7})
write("<%(message)s>", "structured")
write("%(message)s", "{}")
write("%(message)s", "file", stream=open("/dev/stdout", "a"))
"""


def test_other_loggers_get_the_request_id_only_in_plain_text(python_path: str) -> None:
    done = run_python("-c", LOGGING, env={"PYTHONPATH": python_path})
    expected = ["outside", "WARNING two request_id=ID", "lines", "ID placed", "7 own", "<structured>", "{}", "file"]
    assert done.stdout.splitlines() == expected, done.stderr


class Search(msgspec.Struct):
    text: str
    language: str = "en"


class Find(Worker):
    def forward(self, data: Search) -> int | mosec.Response:
        raise HTTPError(404)


def test_openapi_document_describes_the_query_of_get() -> None:
    path = json.loads(openapi.generate({"/find": [Runtime(Find)]}, methods={"/find": ["GET", "PUT"]}))["paths"]["/find"]
    assert [(entry["name"], entry["required"]) for entry in path["get"]["parameters"]] == [
        ("text", True),
        ("language", False),
    ]
    assert "requestBody" in path["put"] and "requestBody" not in path["get"]
    assert path["get"]["responses"]["200"]["content"]["application/json"]["schema"] == {"type": "integer"}


def test_methods_of_a_route_are_checked(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("MOSEC_PORT", "0")
    server = Server()
    for methods in ([], "GOT", ["HEAD"], ["TRACE"]):
        with pytest.raises(ValueError, match="expected a list of GET, POST"):
            server.append_worker(Find, methods=methods)
    with pytest.raises(ValueError, match="expected only routes"):
        server.register_runtime({"/a": [Runtime(Find)]}, methods={"/b": ["GET"]})
    server.append_worker(Find, methods=["post", "HEAD", "get"])
    server.append_worker(Find)
    with pytest.raises(ValueError, match="list them once"):
        server.append_worker(Find, methods=["GET"])
    assert server._spec()["routes"] == [{"path": "/inference", "stages": [0, 1], "methods": ["GET", "POST"]}]


DRY_RUN = """
import os
from mosec import Response, Server, Worker
class Status(Worker):
    example = 1
    def forward(self, data):
        return Response("text", int(os.environ["STATUS"]))
if __name__ == "__main__":
    server = Server()
    server.append_worker(Status)
    server.run()
"""


@pytest.mark.parametrize(("status", "exit_code"), [(201, 0), (403, 1)])
def test_dry_run_fails_only_for_the_status_of_an_error(tmp_path: Path, status: int, exit_code: int) -> None:
    with Program(tmp_path, DRY_RUN, "--dry-run", env={"STATUS": str(status)}) as program:
        assert program.process.wait(TIMEOUT) == exit_code, program.output
        assert ("status 403: text" in program.output) == bool(exit_code)
