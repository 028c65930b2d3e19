"""Tests engines: HTTP servers that serve a route. The engine is `http_engine.py`."""

import contextlib
import hashlib
import json
import os
import re
import signal
import socket
import sys
import tempfile
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from http.client import HTTPConnection, HTTPResponse, IncompleteRead
from pathlib import Path
from typing import Any

import h2.connection
import h2.events
import pytest
from kit import TIMEOUT, Program, Service, fetch, fetch_text, is_running, wait_until
from processes import max_memory

from mosec import Server

pytestmark = pytest.mark.slow

ENGINE = f"{sys.executable} {Path(__file__).with_name('http_engine.py')}"
ON_SOCKET = f"{ENGINE} --socket {{socket}}"
ON_PORT = f"{ENGINE} --port {{port}}"

SCRIPT = """
from mosec import Server, Worker

class Echo(Worker):
    def forward(self, data):
        return data

if __name__ == "__main__":
    server = Server()
    {calls}
    server.run()
"""


def script_with(*calls: str) -> str:
    return SCRIPT.format(calls="\n    ".join(calls))


def append_engine(command: str, **arguments: object) -> str:
    values = "".join(f", {name}={value!r}" for name, value in arguments.items())
    return f"server.append_engine({command!r}{values})"


@contextlib.contextmanager
def start(directory: Path, command: str = ON_SOCKET, **arguments: object) -> Iterator[Service]:
    """Runs a server with only this stage. Checks at the end that it stops without an error."""
    with Service(directory, script_with(append_engine(command, **arguments))) as service:
        yield service
        assert service.stop() == 0


@pytest.fixture(scope="module")
def service(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Service]:
    """A server with a worker and two engines."""
    directory = tmp_path_factory.mktemp("engines")
    script = script_with(
        "server.append_worker(Echo, route=['/inference', '/v1/worker'])",
        append_engine(ON_SOCKET, route=["/v1", "/other/path"]),
        append_engine(ON_PORT, route="/app/v2", strip="/app", delivery="retry", trust_forwarded=True),
    )
    with Service(directory, script) as service:
        yield service
        assert service.stop() == 0, service.output
        assert "panicked" not in service.output


def get_json(service: Service, path: str) -> Any:
    return json.loads(fetch_text(service.url + path))


@contextlib.contextmanager
def send(service: Service, data: bytes) -> Iterator[socket.socket]:
    """Opens a connection that begins with `data`."""
    with socket.create_connection(("127.0.0.1", service.port), TIMEOUT) as connection:
        connection.sendall(data)
        yield connection


def receive_response(connection: socket.socket, method: str = "GET") -> HTTPResponse:
    """Receives the head of a response."""
    response = HTTPResponse(connection, method=method)
    response.begin()
    return response


def open_response(service: Service, path: str) -> HTTPResponse:
    """Sends a request, and receives the head of the response. Closing the response closes the connection."""
    with send(service, f"GET {path} HTTP/1.1\r\nHost: localhost\r\n\r\n".encode()) as connection:
        return receive_response(connection)


@pytest.mark.parametrize(
    ("path", "expected"),
    [
        ("/v1", "/v1"),
        ("/v1/", "/v1/"),
        ("/v1?a=b", "/v1?a=b"),
        ("/v1/models/a%2Fb//c%20d?x=%2F&y=..&z", "/v1/models/a%2Fb//c%20d?x=%2F&y=..&z"),
        ("/v1//x", "/v1//x"),
        ("/v1/./x", "/v1/./x"),
        ("/v1/worker/below", "/v1/worker/below"),
        ("/other/path/x", "/other/path/x"),
        ("/app/v2", "/v2"),
        ("/app/v2/app/v2?app", "/v2/app/v2?app"),
        ("/v1/x:y;z=1,2/@~!$&'()*+", "/v1/x:y;z=1,2/@~!$&'()*+"),
    ],
)
def test_engine_gets_the_path_unchanged_except_for_the_stripped_prefix(
    service: Service, path: str, expected: str
) -> None:
    assert get_json(service, path)["path"] == expected


@pytest.mark.parametrize(
    ("path", "status"),
    [
        ("/v10", 404),
        ("/v", 404),
        ("/V1/x", 404),
        ("/app", 404),
        ("/other", 404),
        ("/v1/../x", 400),
        ("/v1/a/%2e%2E", 400),
    ],
)
def test_paths_outside_of_a_route_do_not_reach_an_engine(service: Service, path: str, status: int) -> None:
    assert service.get(path)[0] == status


def test_worker_and_engine_can_share_a_server(service: Service) -> None:
    for path in ("/inference", "/v1/worker"):
        assert json.loads(service.post(path, b'{"a": 1}')[2]) == {"a": 1}
        assert service.get(path)[0] == 405
    assert service.get("/")[0] == 200
    metrics = service.get("/metrics")[2].decode()
    assert 'path="/v1"' in metrics or "/v1" in metrics


@pytest.mark.parametrize("method", ["GET", "POST", "PUT", "PATCH", "DELETE", "OPTIONS", "PROPFIND"])
def test_all_methods_reach_the_engine(service: Service, method: str) -> None:
    for body in (None, b"", b"abc"):
        status, headers, response = fetch(f"{service.url}/v1/echo", body, method=method)
        head = json.loads(response)
        assert (status, head["method"], head["size"]) == (200, method, len(body or b""))
        assert headers["content-type"] == "application/json" and int(headers["content-length"]) == len(response)


@pytest.mark.parametrize(
    ("method", "status"), [("GET", 204), ("GET", 304), ("HEAD", 200), ("HEAD", 404), ("POST", 204)]
)
def test_responses_without_a_body_are_complete(service: Service, method: str, status: int) -> None:
    connection = HTTPConnection("127.0.0.1", service.port, timeout=TIMEOUT)
    for _ in range(2):  # if the first response were incomplete, the second one would fail
        connection.request(method, f"/v1/status/{status}")
        response = connection.getresponse()
        headers = {name.lower(): value for name, value in response.getheaders()}
        assert (response.status, response.read()) == (status, b"")
        assert headers["etag"] == '"x"' and headers["x-end"] == "2" and "x-hop" not in headers
        expected = "1234" if method == "HEAD" else None  # with 304, the length is optional
        assert (headers.get("content-length"), headers.get("transfer-encoding")) == (expected, None)
    connection.close()


def test_headers_of_a_connection_are_removed_and_those_of_a_proxy_are_added(service: Service) -> None:
    sent = (
        b"GET /v1/echo HTTP/1.1\r\nHost: api.example:81\r\nConnection: close, X-Hop\r\nX-Hop: 1\r\nTE: trailers\r\n"
        b"Keep-Alive: timeout=5\r\nProxy-Authorization: secret\r\nAuthorization: Bearer key\r\nX-Twice: a\r\n"
        b"X-Twice: b\r\nX-Forwarded-For: 10.1.2.3\r\nCookie: a=b\r\nX-Latin: \xe9\r\n\r\n"
    )
    with send(service, sent) as connection:
        headers = json.loads(receive_response(connection).read())["headers"]
    (request_id,) = [value for name, value in headers if name.lower() == "x-request-id"]
    assert len(request_id) == 16
    assert sorted((name.lower(), value) for name, value in headers if value != request_id) == [
        ("authorization", "Bearer key"),
        ("cookie", "a=b"),
        ("forwarded", 'for=127.0.0.1;host="api.example:81";proto=http'),
        ("host", "api.example:81"),
        ("via", "1.1 mosec"),
        ("x-forwarded-for", "127.0.0.1"),
        ("x-forwarded-host", "api.example:81"),
        ("x-forwarded-proto", "http"),
        ("x-latin", "\xe9"),
        ("x-twice", "a"),
        ("x-twice", "b"),
    ]


def test_engine_can_trust_the_forwarded_headers_of_any_client(service: Service) -> None:
    with send(service, b"GET /app/v2/echo HTTP/1.1\r\nHost: x\r\nX-Forwarded-For: 10.1.2.3\r\n\r\n") as connection:
        headers = json.loads(receive_response(connection).read())["headers"]
    assert [value for name, value in headers if name == "x-forwarded-for"] == ["10.1.2.3", "127.0.0.1"]


@pytest.mark.parametrize("header", [b"Host: y", b"Transfer-Encoding: gzip, chunked"])
def test_ambiguous_request_does_not_reach_the_engine(service: Service, header: bytes) -> None:
    with send(service, b"POST /v1/echo HTTP/1.1\r\nHost: x\r\n%s\r\n\r\n" % header) as connection:
        assert receive_response(connection).status == 400


def test_engine_always_gets_a_host(service: Service) -> None:
    with send(service, b"GET /v1/echo HTTP/1.0\r\n\r\n") as connection:
        assert ["host", "localhost"] in json.loads(receive_response(connection).read())["headers"]


@pytest.mark.parametrize("method", ["POST", "GET"])
def test_upload_without_a_length_reaches_the_engine(service: Service, method: str) -> None:
    parts = [b"%d " % number * number for number in range(1, 200)]
    connection = HTTPConnection("127.0.0.1", service.port, timeout=TIMEOUT)
    connection.request(method, "/v1/echo", iter(parts))
    head = json.loads(connection.getresponse().read())
    connection.close()
    assert head["sha256"] == hashlib.sha256(b"".join(parts)).hexdigest()


def test_upload_is_passed_on_while_it_arrives(service: Service) -> None:
    with send(service, b"POST /v1/duplex HTTP/1.1\r\nHost: x\r\nTransfer-Encoding: chunked\r\n\r\n") as connection:
        response = receive_response(connection)
        for number in range(5):
            connection.sendall(b"5\r\npart%d\r\n" % number)
            assert response.read1(100) == b"PART%d" % number
        connection.sendall(b"0\r\n\r\n")
        assert response.read() == b""


def test_client_that_expects_an_invitation_gets_it_from_the_gateway(service: Service) -> None:
    sent = b"POST /v1/echo HTTP/1.1\r\nHost: x\r\nExpect: 100-continue\r\nContent-Length: 3\r\n\r\n"
    with send(service, sent) as connection:
        assert connection.recv(1000) == b"HTTP/1.1 100 Continue\r\n\r\n"
        connection.sendall(b"abc")
        head = json.loads(receive_response(connection).read())
    assert head["size"] == 3 and "expect" not in str(head["headers"]).lower()


def test_large_bodies_need_little_memory(service: Service) -> None:
    size, block = 200 << 20, os.urandom(1 << 20)
    digest = hashlib.sha256()
    for _ in range(size // len(block)):
        digest.update(block)
    before = max_memory(service.process.pid)
    with send(service, b"POST /v1/echo HTTP/1.1\r\nHost: x\r\nContent-Length: %d\r\n\r\n" % size) as connection:
        for _ in range(size // len(block)):
            connection.sendall(block)
        head = json.loads(receive_response(connection).read())
        assert (head["size"], head["sha256"]) == (size, digest.hexdigest())
        connection.sendall(b"GET /v1/bytes/%d HTTP/1.1\r\nHost: x\r\n\r\n" % size)
        response, received = receive_response(connection), 0
        while data := response.read(1 << 20):
            received += len(data)
            assert data == bytes(range(256)) * (len(data) // 256)
        assert received == size
    # Until the response begins, the gateway keeps up to 10 MiB to send them again.
    assert max_memory(service.process.pid) - before < 50 << 20


@pytest.mark.parametrize("then", ["read", "close"])
def test_response_can_come_before_the_end_of_the_upload(service: Service, then: str) -> None:
    head = b"POST /v1/early/%s HTTP/1.1\r\nHost: x\r\nContent-Length: %d\r\n\r\n" % (then.encode(), 30 << 20)
    with send(service, head) as connection:
        connection.sendall(b"x" * 1000)
        response = receive_response(connection)
        assert (response.status, response.read()) == (413, b"too large")
    # Many clients only read the response after the upload.
    with send(service, head) as connection:
        with contextlib.suppress(ConnectionError):
            for _ in range(30):
                connection.sendall(b"x" * (1 << 20))
        response = receive_response(connection)
        assert (response.status, response.read()) == (413, b"too large")


@pytest.mark.parametrize("prefix", ["/v1", "/app/v2"])
def test_stream_arrives_before_the_engine_has_finished(service: Service, prefix: str) -> None:
    with open_response(service, f"{prefix}/hold/streaming") as response:
        assert response.read1(100) == b"first"
        get_json(service, f"{prefix}/set/streaming")
        assert response.read() == b"last"


@pytest.mark.parametrize("kind", ["hold", "silent"])
def test_engine_learns_within_a_second_that_a_client_has_left(service: Service, kind: str) -> None:
    name = f"left-{kind}"
    with send(service, f"GET /v1/{kind}/{name} HTTP/1.1\r\nHost: x\r\n\r\n".encode()):
        assert get_json(service, f"/v1/wait/{name}-started")
    left_at = time.monotonic()
    assert get_json(service, f"/v1/wait/{name}-closed")
    assert time.monotonic() - left_at < 1


def test_trace_shows_the_time_until_the_head(service: Service) -> None:
    with send(service, b"GET /v1/hold/traced HTTP/1.1\r\nHost: x\r\nmosec-trace: 1\r\n\r\n") as connection:
        timing = receive_response(connection).headers["server-timing"]
    assert re.findall(r"(?:^|, )([\w-]+)", timing) == ["total", "gateway", "queue-2", "worker-2"]


def test_parallel_streams_are_complete(service: Service) -> None:
    def count(number: int) -> None:
        total = 1000 + number
        status, _, body = service.get(f"/v1/count/{total}?id={number}")
        assert status == 200
        assert body == b"".join(b"data: %d %d\n\n" % (index, number) for index in range(total))

    with ThreadPoolExecutor(64) as threads:
        list(threads.map(count, range(128)))


def test_protocol_of_a_connection_can_change(service: Service) -> None:
    sent = (
        b"GET /v1/upgrade HTTP/1.1\r\nHost: x\r\nConnection: Upgrade\r\nUpgrade: websocket\r\n"
        b"Sec-WebSocket-Key: dGhlIHNhbXBsZSBub25jZQ==\r\n\r\n"
    )
    with send(service, sent) as connection:
        head = b""
        while not head.endswith(b"\r\n\r\n"):
            head += connection.recv(1)
        assert head.startswith(b"HTTP/1.1 101 ")
        assert {b"upgrade: websocket", b"connection: upgrade"} <= set(head.lower().split(b"\r\n"))
        for message in (b"abc", b"def"):
            connection.sendall(message)
            assert connection.recv(100) == message.upper()
    assert get_json(service, "/v1/wait/upgrade-closed")


def test_trailers_pass_in_both_directions(service: Service) -> None:
    body = b"1\r\na\r\n0\r\nx-sum: 7\r\n\r\n"
    sent = (
        b"POST /v1/trailers HTTP/1.1\r\nHost: x\r\nConnection: close\r\nTE: trailers\r\nTrailer: x-sum\r\n"
        b"Transfer-Encoding: chunked\r\n\r\n" + body
    )
    with send(service, sent) as connection:
        assert connection.makefile("rb").read().partition(b"\r\n\r\n")[2] == body


def post_with_http2(service: Service, path: str, body: bytes) -> tuple[bytes, bool]:
    """Returns the body of the response, and whether its stream was reset."""
    client = h2.connection.H2Connection()
    client.initiate_connection()
    client.send_headers(1, [(":method", "POST"), (":scheme", "http"), (":authority", "x"), (":path", path)])
    client.send_data(1, body, end_stream=True)
    received = b""
    with send(service, client.data_to_send()) as connection:
        while data := connection.recv(65536):
            for event in client.receive_data(data):
                if isinstance(event, h2.events.DataReceived):
                    received += event.data
                elif isinstance(event, h2.events.StreamEnded | h2.events.StreamReset):
                    return received, isinstance(event, h2.events.StreamReset)
    raise AssertionError("the whole connection was closed")


def test_http2_stream_is_complete_or_reset(tmp_path: Path) -> None:
    with start(tmp_path) as service:
        body, is_reset = post_with_http2(service, "/v1/echo", b"abc")
        assert (json.loads(body)["size"], is_reset) == (3, False)
        _, is_reset = post_with_http2(service, "/v1/die/later", bytes(tmp_path / "died"))
        assert is_reset


def test_command_can_contain_json_and_both_placeholders(tmp_path: Path) -> None:
    config = '{"a": {"socket": "$HOME {0}"}}'
    with start(tmp_path, f"{ON_SOCKET} --port {{port}} --config '{config}'") as service:
        *_, port, _, received = get_json(service, "/v1/arguments")
        assert received == config and int(port) > 0


@pytest.mark.parametrize(
    ("setting", "reason"),
    [
        ("HEALTH_STATUS=400", "responded with status 400 3 times in a row"),
        ("HEALTH_SECONDS=1000", "did not respond for 2s"),
    ],
)
def test_unhealthy_engine_is_restarted_without_its_children(tmp_path: Path, setting: str, reason: str) -> None:
    with start(tmp_path, timeout=2, health="/health") as service:
        child, _ = get_json(service, "/v1/child/stubborn")
        pid = get_json(service, f"/v1/setenv?{setting}")
        (ended,) = service.wait_for_log("worker ended", 1)
        assert ended["error"] == f"restarting the engine: /health {reason}"
        service.wait_for_log("worker is ready", 2)
        assert get_json(service, "/v1/echo")["pid"] != pid and not is_running(child)


def test_engine_that_refuses_a_connection_is_restarted(tmp_path: Path) -> None:
    with start(tmp_path) as service:
        pid = get_json(service, "/v1/echo")["pid"]
        path = Path(get_json(service, "/v1/arguments")[-1])
        # The socket returns before health checks would restart the engine.
        hidden = path.rename(path.with_name("hidden"))
        with send(service, b"GET /v1/echo HTTP/1.1\r\nHost: x\r\n\r\n"):
            service.wait_for_log("cannot connect to a replica", 1)
        hidden.rename(path)
        (ended,) = service.wait_for_log("worker ended", 1)
        assert ended["error"] == "stopped by its agent: the process refused a connection"
        service.wait_for_log("worker is ready", 2)
        assert get_json(service, "/v1/echo")["pid"] != pid


@pytest.mark.long
def test_engine_with_a_slow_health_check_becomes_ready(tmp_path: Path) -> None:
    with Service(tmp_path, script_with(append_engine(ON_SOCKET, env=[{"HEALTH_SECONDS": "6"}]))) as service:
        assert service.stop() == 0


def test_requests_beyond_the_limit_wait(tmp_path: Path) -> None:
    with start(tmp_path, max_concurrency=2) as service, ThreadPoolExecutor(5) as threads:
        held = [open_response(service, f"/v1/hold/{name}") for name in "ab"]
        waiting = [threads.submit(get_json, service, "/v1/echo") for _ in range(3)]
        metrics = service.get("/metrics")[2].decode()
        assert not any(future.done() for future in waiting), metrics
        assert service.get("/v1/../x")[0] == 400, "an invalid request does not wait"
        held[0].close()
        for future in waiting:
            future.result(TIMEOUT)
        held[1].close()


def test_requests_use_all_engines(tmp_path: Path) -> None:
    with start(tmp_path, num=2, max_concurrency=1) as service:
        held = [open_response(service, "/v1/hold/a") for _ in range(2)]
        assert [response.read1(100) for response in held] == [b"first"] * 2
        for response in held:
            response.close()


@pytest.mark.parametrize("affinity", ["prefix", "prompt", "header:X-User", "cookie:user"])
def test_turns_of_a_conversation_reach_the_same_engine(tmp_path: Path, affinity: str) -> None:
    def ask(user: int, turn: int) -> int:
        # The body of the last turn is longer than the part that the gateway reads.
        messages = [{"role": "user", "content": text} for text in (str(user), *["x" * 50_000] * turn)]
        headers = {"x-user": str(user), "cookie": f"turn={turn}; user={user}"}
        with service.post_json("/v1/echo", {"seed": turn, "messages": messages}, headers) as response:
            return json.load(response)["pid"]

    with start(tmp_path, num=2, affinity=affinity) as service:
        service.wait_for_log("worker is ready", 2)
        engines = [{ask(user, turn) for turn in range(3)} for user in range(16)]
        assert [len(pids) for pids in engines] == [1] * 16
        assert len(set.union(*engines)) == 2
        get_json(service, "/v1/echo")


def test_request_is_retried_if_its_engine_dies_before_the_response(tmp_path: Path) -> None:
    with start(tmp_path) as service:
        path = str(tmp_path / "died")
        before = get_json(service, "/v1/echo")["pid"]
        status, _, body = service.post("/v1/die/first/chat/completions", path.encode())
        assert status == 200, service.output
        pid, received = json.loads(body)
        assert pid != before and received == path
        assert "the engine was killed by signal 9" in service.output


def test_request_is_not_retried_if_its_engine_dies_at_the_first_byte(tmp_path: Path) -> None:
    with start(tmp_path) as service:
        assert service.post("/v1/die/head", bytes(tmp_path / "died"))[0] == 503


def test_stream_is_broken_if_its_engine_dies(tmp_path: Path) -> None:
    with start(tmp_path) as service:
        with pytest.raises(IncompleteRead) as error:
            service.post("/v1/die/later", str(tmp_path / "died").encode())
        assert error.value.partial == b"first"
        service.wait_for_log("worker is ready", 2)
        get_json(service, "/v1/echo")


@pytest.mark.parametrize(
    ("method", "prefix", "size", "attempts"),
    [("PUT", "/v1", 1000, 3), ("PUT", "/v1", 11 << 20, 1), ("POST", "/v1", 1, 1), ("POST", "/app/v2", 1, 3)],
)
def test_number_of_attempts_is_limited(service: Service, method: str, prefix: str, size: int, attempts: int) -> None:
    # By default, requests of up to 10 MiB are kept for another attempt. Only `/app/v2` has `delivery="retry"`.
    assert fetch(f"{service.url}{prefix}/refuse/{size}", b"x" * size, method=method)[0] == 503
    assert get_json(service, f"{prefix}/refusals/{size}") == attempts


@pytest.fixture
def short_directory() -> Iterator[Path]:
    """A directory for temporary files whose path is short enough for Unix sockets."""
    with tempfile.TemporaryDirectory(dir="/tmp") as directory:
        yield Path(directory)


def test_nothing_is_left_after_the_server_has_stopped(tmp_path: Path, short_directory: Path) -> None:
    script = script_with(append_engine(ON_SOCKET, num=2))
    with Service(tmp_path, script, env={"TMPDIR": str(short_directory)}) as service:
        child, file = get_json(service, "/v1/child")
        engine = get_json(service, "/v1/echo")
        assert Path(file).is_relative_to(short_directory) and is_running(child)
        assert service.stop() == 0
        assert not any(map(is_running, (child, engine["pid"], engine["ppid"])))
        assert list(short_directory.iterdir()) == []


def test_nothing_is_left_if_the_server_stops_while_an_engine_starts(tmp_path: Path, short_directory: Path) -> None:
    script = script_with(append_engine(ON_SOCKET, env=[{"HEALTH_STATUS": "503"}]))
    env = {"TMPDIR": str(short_directory)}
    with Program(tmp_path, script, "--port", "0", "--address", "127.0.0.1", env=env) as program:
        wait_until(lambda: any(short_directory.glob("mosec-*/engine.sock")), "the engine listens")
        assert program.stop() == 0, program.output
        assert list(short_directory.iterdir()) == []


def test_engine_ends_if_its_server_is_killed(tmp_path: Path) -> None:
    with Service(tmp_path, script_with(append_engine(ON_SOCKET))) as service:
        engine = get_json(service, "/v1/echo")
        child, _ = get_json(service, "/v1/child/stubborn")
        service.process.kill()
        service.process.wait(TIMEOUT)
        wait_until(lambda: not any(map(is_running, (child, engine["pid"], engine["ppid"]))), "the engine has ended")


def test_open_streams_finish_before_the_server_stops(tmp_path: Path) -> None:
    with Service(tmp_path, script_with(append_engine(ON_SOCKET))) as service:
        engine = get_json(service, "/v1/echo")["pid"]
        with open_response(service, "/v1/hold/signal") as response:
            assert response.read1(100) == b"first"
            service.process.send_signal(signal.SIGTERM)
            service.wait_for_log("received signum[15], terminating server", 1)
            os.kill(engine, signal.SIGUSR1)
            assert response.read() == b"last"
        assert service.process.wait(TIMEOUT) == 0


@pytest.mark.parametrize(
    ("arguments", "reason"),
    [
        (
            {"env": [{"EXIT": "1"}]},
            "the engine exited with code 1 before it was ready: "
            "read its output in the log (`mosectl logs` on a cluster)",
        ),
        (
            {"command": "FOO=1 uvicorn {socket}"},
            "cannot start 'FOO=1': No such file or directory: "
            "the command runs without a shell, so pass variables in `env`",
        ),
        (
            {"env": [{"HEALTH_STATUS": "503"}], "start_timeout": 5},
            "the engine was not ready within 5s: /health responded with status 503",
        ),
        (
            {"command": "sh -c 'sleep 1000 &' {socket}"},
            "the engine exited with code 0 before it was ready: read its output in the log (`mosectl logs` on a "
            "cluster); the server must stay in the foreground, without `&` or an option such as --daemon",
        ),
        (
            {"command": "sh -c 'sleep 1000' {socket}", "start_timeout": 0.2},
            "the engine was not ready within 0.2s: /health did not respond",
        ),
        ({"command": "no-such-program {socket}"}, "cannot start 'no-such-program': No such file or directory"),
    ],
)
def test_engine_that_does_not_start_is_reported(tmp_path: Path, arguments: dict[str, Any], reason: str) -> None:
    script = script_with(append_engine(**({"command": ON_SOCKET} | arguments)))
    with Program(tmp_path, script, "--port", "0", "--address", "127.0.0.1") as program:
        assert program.process.wait(TIMEOUT) == 1
        (failed,) = program.log_fields("server failed")
        assert failed["error"] == f"stage 1 cannot start: {reason}"


@pytest.mark.parametrize(
    ("arguments", "is_strict"),
    [({}, False), ({"health": "/health"}, True), ({"health": "/ready", "strict_health": False}, False)],
)
def test_health_check_is_strict_if_its_path_is_set(arguments: dict[str, Any], is_strict: bool) -> None:
    server = Server()
    server.append_engine("serve {socket}", **arguments)
    assert server._spec()["stages"][0]["engine"]["rules"]["strict_health"] == is_strict


def test_dry_run_starts_the_engines(tmp_path: Path) -> None:
    script = script_with(append_engine(ON_SOCKET))
    with Program(tmp_path, script, "--dry-run") as program:
        assert program.process.wait(TIMEOUT) == 0, program.output
        assert "engine is ready" in program.output


@pytest.mark.parametrize(
    ("arguments", "reason"),
    [
        ({"command": "vllm serve"}, "command must contain {socket} or {port}"),
        ({"command": "vllm 'serve {socket}"}, "command cannot be split into arguments: No closing quotation"),
        ({"command": ["vllm", "{socket}"]}, "command must be a string but you give <class 'list'>"),
        ({"num": 0}, "engine number must be no less than 1"),
        ({"num": 2, "env": [{"A": "1"}]}, "len(env) must equal to num"),
        ({"timeout": "0s"}, "timeout must be a number of seconds above 0 but you give 0.0"),
        ({"timeout": "soon"}, "timeout must be a number or a valid text: expected a time such as"),
        ({"affinity": "header:"}, "be 'prefix', 'prompt', 'header:NAME' or 'cookie:NAME' but you give 'header:'"),
        ({"start_timeout": 0}, "start_timeout must be a number of seconds above 0 but you give 0"),
        ({"max_concurrency": 0}, "max_concurrency must be no less than 1"),
        ({"strip": None}, "strip must be a string but you give <class 'NoneType'>"),
        ({"health": "health"}, "health must be a path that starts with '/' but you give 'health'"),
        ({"delivery": "twice"}, "delivery must be 'retry' or 'at_most_once' but you give 'twice'"),
        ({"trust_forwarded": "no"}, "trust_forwarded must be True or False but you give 'no'"),
        ({"route": "v1"}, "expected a route that starts with '/'"),
        ({"route": "/metrics"}, "'/metrics' is reserved"),
        ({"sessions": "cookie:id"}, 'expected cookie, header:NAME or field:NAME, found "cookie:id"'),
        ({"sessions": "field:data.id"}, "expected only the last name of a nested field"),
        ({"sessions": "header:Set-Cookie"}, "expected `cookie` for an app with cookies"),
        ({"sessions": True}, "expected cookie, header:NAME or field:NAME"),
        ({"route": "/used"}, "the route '/used' is already in use"),
    ],
)
def test_wrong_arguments_are_rejected(arguments: dict[str, Any], reason: str) -> None:
    server = Server()
    server.append_engine("vllm serve {socket}", route="/used")
    with pytest.raises((AssertionError, ValueError), match=re.escape(reason)):
        server.append_engine(**({"command": "vllm serve {socket}"} | arguments))


@pytest.mark.parametrize(
    ("calls", "reason"),
    [
        ([append_engine("x {socket}", strip="/v")], """routes[0].strip: expected the start of the path "/v1\""""),
        ([append_engine("x {socket}", max_concurrency=5000)], "max_concurrency: expected 1 to 4096, found 5000"),
        (
            [append_engine("x {socket}"), "server.append_worker(Echo, route='/v1')"],
            """the path "/v1" is already used by another route""",
        ),
    ],
)
def test_wrong_services_are_rejected_at_the_start(tmp_path: Path, calls: list[str], reason: str) -> None:
    with Program(tmp_path, script_with(*calls), "--port", "0", "--address", "127.0.0.1") as program:
        assert program.process.wait(TIMEOUT) == 1
        (failed,) = program.log_fields("server failed")
        assert reason in failed["error"]
