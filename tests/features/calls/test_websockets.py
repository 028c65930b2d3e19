"""Tests the rules of `WebSocketWorker` in a script."""

import contextlib
import json
import select
import time
from collections.abc import Iterator
from pathlib import Path
from socket import SHUT_RDWR
from typing import Any

import psutil
import pytest
from calls.socket_service.live import Echo, Sum, Total
from calls.sockets import ask, close_code, connect, count, handshake
from kit import TIMEOUT, Program, Service, fetch, read_metric, wait_until
from openapi_spec_validator import validate
from websockets.exceptions import InvalidStatus

from mosec import Runtime, Server, WebSocketWorker
from mosec.testing import StartError, StatusError, TestClient

MAX_BYTES = 2 << 20
KEY = "a-key-for-the-tests"
SCRIPT = """
from mosec import Server, WebSocketWorker

class Greet(WebSocketWorker):
    request_headers = ["sec-websocket-protocol"]
    example = "hello"

    async def forward(self, messages, ctx):
        async for _ in messages:
            yield list(ctx.headers.values())

if __name__ == "__main__":
    server = Server()
    server.append_worker(Greet, route="/greet")
    server.append_worker(Greet, route="/open", public=True)
    server.run()
"""


@pytest.fixture(scope="module")
def url(tmp_path_factory: pytest.TempPathFactory) -> Iterator[str]:
    script = Path(__file__).with_name("socket_service") / "live.py"
    flags = ("--max-request-size", MAX_BYTES, "--cors-origins", "https://app.example")
    with Service(tmp_path_factory.mktemp("live"), script, *flags) as service:
        yield service.url


@contextlib.contextmanager
def counted_as(url: str, status: int) -> Iterator[None]:
    def counts() -> tuple[float, float]:
        wait_until(lambda: read_metric(url, "mosec_gateway_streams", required=False) == 0, "the end of all connections")
        return count(url, status), read_metric(url, "mosec_gateway_requests_total", required=False)

    own, total = counts()
    yield
    assert counts() == (own + 1, total + 1)


def test_messages_keep_their_type_and_pings_get_a_pong(url: str) -> None:
    with counted_as(url, 101), connect(f"{url}/echo", close_timeout=TIMEOUT) as socket:
        assert "sec-websocket-extensions" not in socket.response.headers
        for message in ("", b"", "é" * (MAX_BYTES // 2), bytes(MAX_BYTES), b"\x88\x000\r\nmosec-status: 500\r\n\r\n"):
            socket.send(message)
            assert socket.recv(TIMEOUT) == message
        socket.send(["a", "", "é"])
        assert socket.recv(TIMEOUT) == "aé"
        assert socket.ping().wait(TIMEOUT)
        socket.close(1011)  # a client's code is no failure of the service
        assert socket.close_code == 1011


@pytest.mark.parametrize(
    ("message", "code", "status"),
    [
        ("return", 1000, 101),
        ("invalid", 1008, 422),
        ("fail", 1011, 500),
        ("busy", 1013, 429),
        pytest.param("é" * (MAX_BYTES // 2 + 1), 1009, 413, id="large"),
        (b"\xff", 1007, 400),
    ],
)
def test_each_end_has_its_close_code_and_counts_once(url: str, message: Any, code: int, status: int) -> None:
    with counted_as(url, status), connect(f"{url}/echo") as socket:
        socket.send(message, text=True)
        assert close_code(socket) == code
        assert "private" not in socket.close_reason


def test_the_limit_applies_to_all_fragments_together(url: str) -> None:
    with connect(f"{url}/echo") as socket:
        header = b"\xff" + MAX_BYTES.to_bytes(8) + bytes(4)
        socket.socket.sendall(b"\x02" + header + bytes(MAX_BYTES) + b"\x00\x81" + bytes(5))
        assert close_code(socket) == 1009


def test_the_handshake_is_checked(url: str) -> None:
    for body in (None, b"{}"):
        status, headers, _ = fetch(f"{url}/echo", body)
        assert (status, headers["upgrade"]) == (426, "websocket")
    assert handshake(f"{url}/echo?refuse") == 404
    origins = {url: 101, "https://app.example": 101, "https://other.example": 403, "null": 403}
    assert {origin: handshake(f"{url}/echo", origin=origin) for origin in origins} == origins
    validate(document := json.loads(fetch(f"{url}/openapi/metadata.json").body))
    assert list(document["paths"]["/echo"]) == ["get"]


def test_the_class_selects_the_subprotocol_and_limits_silence(url: str) -> None:
    with connect(f"{url}/quiet", subprotocols=["v0", "v1", "v2"]) as socket:
        assert (socket.subprotocol, close_code(socket)) == ("v2", 1001)


def test_the_timeout_limits_work_and_calls_but_not_pauses(url: str, tmp_path: Path) -> None:
    with connect(f"{url}/short") as paused:
        for path, message in (("short", "hang"), ("wait-short", str(tmp_path))):
            with connect(f"{url}/{path}") as socket:
                socket.send(message)
                assert close_code(socket) == 1011
        assert ask(paused, 1) == 1


def test_another_task_can_interrupt_an_answer(url: str) -> None:
    with connect(f"{url}/speak") as socket:
        assert socket.recv(TIMEOUT).startswith("word")
        socket.send("stop")
        assert list(socket)[-1] == "stop"


@pytest.mark.parametrize("has_close_frame", [True, False])
def test_a_client_that_leaves_cancels_forward_and_its_calls(url: str, tmp_path: Path, has_close_frame: bool) -> None:
    with counted_as(url, 101), connect(f"{url}/wait") as socket:
        socket.send(str(tmp_path))
        wait_until((tmp_path / "called").exists, "the call")
        if not has_close_frame:
            socket.socket.shutdown(SHUT_RDWR)
    wait_until(lambda: (tmp_path / "cancelled").exists() and (tmp_path / "finally").exists(), "the clean-up")


def memory(pid: int) -> int:
    """Returns the private memory of a worker and of its server."""
    process = psutil.Process(pid)
    return sum(each.rss - each.shared for each in (process.memory_info(), process.parent().memory_info()))


def test_a_client_that_never_reads_is_stopped_and_delays_nobody(url: str) -> None:
    with connect(f"{url}/echo") as other, connect(f"{url}/echo", max_queue=1, close_timeout=0) as socket:
        before = memory(pid := ask(other, "describe")["pid"])
        sent = 0
        while select.select([], [socket.socket], [], 1)[1]:
            socket.send(bytes(4000))
            assert (sent := sent + 4000) < 200 << 20
        assert memory(pid) - before < 16 << 20
        assert ask(other, 1) == 1
        assert all(socket.recv(TIMEOUT) == bytes(4000) for _ in range(sent // 4000))


@pytest.mark.parametrize("messages", [1000, pytest.param(100_000, marks=pytest.mark.long)])
def test_memory_stays_flat_during_calls(url: str, messages: int) -> None:
    with connect(f"{url}/total") as socket:
        pid = [ask(socket, {"n": 0}) for _ in range(200)][-1]["pid"]
        before = memory(pid)
        for total in range(1, messages + 1):
            assert ask(socket, {"n": 1, "padding": "x" * 10_000})["total"] == total
        assert memory(pid) - before < 6 << 20


@pytest.mark.long
def test_the_worker_sends_pings_and_needs_no_pong() -> None:
    server = Server(timeout=f"{TIMEOUT}s")
    server.append_worker(Echo, route="/echo")
    with TestClient(server) as client, client.websocket("/echo") as socket:
        start = time.monotonic()
        assert socket._input.read(4) == b"\x89\x00" * 2 and time.monotonic() - start > 30
        socket.send("still open")
        assert socket.receive() == "still open"


def test_a_subprotocol_can_carry_the_key(tmp_path: Path) -> None:
    own, foreign = (["realtime", f"openai-insecure-api-key.{key}"] for key in (KEY, "other"))
    header = {"authorization": f"Bearer {KEY}"}
    with Service(tmp_path, SCRIPT, "--access-log", env={"MOSEC_KEYS": KEY}) as service:
        for path, offered, headers, passed in [
            ("greet", own, {}, own[:1]),
            ("greet", own, header, own[:1]),
            ("greet", foreign, header, foreign),
            ("open", own, {}, own),
        ]:
            with connect(f"{service.url}/{path}", subprotocols=offered, additional_headers=headers) as socket:
                assert (socket.subprotocol, ask(socket, "")) == ("realtime", [", ".join(passed)])
        assert handshake(f"{service.url}/greet", subprotocols=foreign) == service.get("/greet").status == 401
        assert handshake(f"{service.url}/open", origin="https://other.example") == 403
        assert KEY not in service.output and "warmup successfully" in service.output


def test_a_dry_run_finds_a_missing_package(tmp_path: Path) -> None:
    with Program(tmp_path, SCRIPT, "--dry-run") as program:
        program.result()
    with Program(tmp_path, f"import sys; sys.modules['wsproto'] = None{SCRIPT}", "--dry-run") as program:
        assert "pip install wsproto" in program.result(1)


def test_the_test_client_opens_websockets_and_its_end_closes_them() -> None:
    server = Server(timeout=f"{TIMEOUT}s")
    assert server.append_worker(Echo, route="/echo").max_concurrency == 64
    with contextlib.ExitStack() as later:
        with TestClient(server) as client:
            with pytest.raises(StatusError, match="no such room"), client.websocket("/echo?refuse"):
                pass
            socket = later.enter_context(client.websocket("/echo"))
            for sent, received in [("é", "é"), (bytes(100_000), bytes(100_000)), ([1], "[1]")]:
                socket.send(sent)
                assert socket.receive() == received
        with pytest.raises(ConnectionError, match="1012"):
            socket.receive()


def test_a_full_replica_names_its_setting() -> None:
    server = Server()
    server.append_route("/echo", [Runtime(Echo, max_concurrency=1)], timeout=2)
    with TestClient(server) as client, connect(f"{client.url}/echo") as socket:
        with pytest.raises(InvalidStatus, match="408") as refusal, connect(f"{client.url}/echo"):
            pass
        assert "`max_concurrency`" in refusal.value.response.headers["mosec-hint"]
        assert ask(socket, 1) == 1  # the timeout of the route has passed for this connection, too


class Blocking(WebSocketWorker):
    def forward(self, messages: Any) -> Iterator[Any]:
        yield from messages


@pytest.mark.parametrize(
    ("stages", "problem"),
    [
        ([(Sum, {}), (Echo, {})], "only stage"),
        ([(Echo, {"jobs": True})], "cannot run jobs"),
        ([(Echo, {"methods": ["POST"]})], "only GET"),
        ([(Total, {"calls": {"add": Runtime(Echo)}})], "cannot call"),
        ([(Echo, {"max_batch_size": 2})], "in its `calls`"),
        ([(Blocking, {})], "async def"),
    ],
)
def test_unsuitable_settings_are_explained(stages: list[Any], problem: str) -> None:
    def start() -> None:
        server = Server()
        for worker, settings in stages:
            server.append_worker(worker, **settings)
        with TestClient(server):
            pass

    with pytest.raises((AssertionError, StartError), match=problem):
        start()


@pytest.mark.long
def test_a_client_that_never_reads_loses_its_place(url: str) -> None:
    with connect(f"{url}/speak", max_queue=1, close_timeout=0) as socket:
        socket.recv(TIMEOUT)
        wait_until(lambda: read_metric(url, "mosec_gateway_streams") == 0, "the disconnect", timeout=2 * TIMEOUT)
