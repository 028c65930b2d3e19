"""Tests event streams from `send_stream_event` to the client, with services run by `python server.py`."""

import json
import os
import signal
import socket
import time
from collections.abc import Iterator
from contextlib import chdir
from http.client import HTTPConnection, HTTPResponse
from pathlib import Path

import pytest
from kit import TIMEOUT, Service, wait_until
from processes import INVALID_JSON_ERROR

SCRIPT = """
import os, threading, time
from mosec import Runtime, Server, SSEWorker, ValidationError, Worker

def note(text):
    with open("notes", "a") as notes:
        notes.write(text + "\\n")

class Events(SSEWorker):
    def forward(self, data, ctx):
        kind = data["kind"]
        if kind == "send":
            for text in data["texts"]:
                self.send_stream_event(text)
        elif kind == "send slowly":
            for count in range(data["count"]):
                time.sleep(0.3)
                self.send_stream_event(f"{count} {ctx.cancelled()}")
        elif kind == "send from threads":
            def work(number):
                for count in range(50):
                    self.send_stream_event(f"{number} {count}")
            threads = [threading.Thread(target=work, args=(number,)) for number in range(8)]
            [thread.start() for thread in threads]
            [thread.join() for thread in threads]
        elif kind == "send until cancelled":
            while not ctx.cancelled():
                self.send_stream_event("x" * data.get("bytes", 1))
                time.sleep(0.005)
            note("cancelled")
        elif kind == "pause":
            self.send_stream_event("one")
            while not ctx.cancelled():
                time.sleep(0.005)
            note("cancelled")
        elif kind == "invalid request":
            self.send_stream_event("one")
            raise ValidationError("text is required")
        elif kind == "invalid index":
            self.send_stream_event("one")
            self.send_stream_event("two", index=1)
        elif kind == "exit":
            note("started")
            self.send_stream_event(str(os.getpid()))
            while not os.path.exists("exit"):
                time.sleep(0.005)
            os._exit(1)
        return data

class Batch(SSEWorker):
    def forward(self, data):
        for index, value in enumerate(data):
            self.send_stream_event(f"{value} of {len(data)}", index=index)
        return [object() if value == "bad" else value for value in data]

class First(SSEWorker):
    def forward(self, data):
        self.send_stream_event("dropped")
        return data["name"]

class Last(Worker):
    def forward(self, data):
        return [data]

if __name__ == "__main__":
    server = Server()
    server.register_runtime({
        "/events": [Runtime(Events, num=2, timeout=60)],
        "/batch": [Runtime(Batch, max_batch_size=4, max_wait_time=20_000)],
        "/two-stages": [Runtime(First), Runtime(Last)],
    })
    server.run()
"""
# `--timeout` in seconds. Much longer than the pauses between events, even on a busy machine.
REQUEST_TIMEOUT = 3.0


@pytest.fixture(scope="module")
def service(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Service]:
    directory = tmp_path_factory.mktemp("stream")
    with chdir(directory), Service(directory, SCRIPT, "--timeout", str(int(REQUEST_TIMEOUT * 1000))) as service:
        service.wait_for_log("worker is ready", 5)
        yield service


@pytest.fixture(autouse=True)
def remove_files(service: Service) -> None:
    for name in ("notes", "exit"):
        Path(name).unlink(missing_ok=True)


def notes() -> list[str]:
    path = Path("notes")
    return path.read_text().splitlines() if path.exists() else []


def make_body(kind: str, **options: object) -> bytes:
    return json.dumps({"kind": kind, **options}).encode()


def open_stream(service: Service, body: bytes) -> tuple[HTTPConnection, HTTPResponse]:
    connection = HTTPConnection("127.0.0.1", service.port, timeout=TIMEOUT)
    connection.request("POST", "/events", body)
    response = connection.getresponse()
    assert response.status == 200
    return connection, response


def error_event(text: str) -> bytes:
    return f"event: error\ndata: SSE inference error: {text}\n\n".encode()


def test_events_are_received_unchanged(service: Service) -> None:
    texts = ["plain", "ä\u20ac\U0001f600", "two\nlines", "", "x" * 300_000, "end"]
    status, headers, body = service.post("/events", make_body("send", texts=texts))
    assert (status, headers["content-type"]) == (200, "text/event-stream")
    expected = "".join("\n" if not text else "data: " + text.replace("\n", "\ndata: ") + "\n\n" for text in texts)
    assert body.decode() == expected
    assert service.post("/events", make_body("send", texts=[]))[2] == b""


def test_many_events_are_complete_and_in_order(service: Service) -> None:
    texts = [str(number) * (number % 90) for number in range(1, 3000)]
    body = service.post("/events", make_body("send", texts=texts))[2].decode()
    assert body == "".join(f"data: {text}\n\n" if text else "\n" for text in texts)


def test_events_of_many_threads_are_complete_and_in_order(service: Service) -> None:
    lines = service.post("/events", make_body("send from threads"))[2].decode().split("\n\n")[:-1]
    assert len(lines) == 400
    for number in range(8):
        own = [line.split()[2] for line in lines if line.startswith(f"data: {number} ")]
        assert own == [str(count) for count in range(50)], "events of each thread are in order"


def test_request_timeout_limits_pauses_but_not_the_whole_stream(service: Service) -> None:
    count = 12
    start = time.monotonic()
    body = service.post("/events", make_body("send slowly", count=count))[2]
    assert time.monotonic() - start > REQUEST_TIMEOUT, "the whole stream took longer than the timeout"
    assert body == b"".join(b"data: %d False\n\n" % number for number in range(count))


def test_long_pause_ends_the_stream_and_cancels_the_request(service: Service) -> None:
    body = service.post("/events", make_body("pause"))[2]
    assert body == b"data: one\n\n" + error_event("408: Request Timeout: inference timeout")
    wait_until(lambda: notes() == ["cancelled"], "the worker sees the cancellation")


def test_client_disconnect_cancels_the_request(service: Service) -> None:
    connection, response = open_stream(service, make_body("send until cancelled"))
    assert response.readline() == b"data: x\n"
    # `close` alone does not disconnect, because the response object also uses the socket.
    connection.sock.shutdown(socket.SHUT_RDWR)
    response.close()
    connection.close()
    wait_until(lambda: notes() == ["cancelled"], "the worker sees the cancellation")
    assert service.post("/events", make_body("send", texts=["after"]))[2] == b"data: after\n\n"


def test_slow_reader_does_not_block_other_clients(service: Service) -> None:
    connection, response = open_stream(service, make_body("send until cancelled", bytes=200_000))
    for number in range(5):
        assert service.post("/events", make_body("send", texts=[str(number)]))[2] == b"data: %d\n\n" % number
    wait_until(lambda: notes() == ["cancelled"], "the stream ends")
    assert b"event: error" in response.read()
    connection.close()


def test_errors_are_sent_as_the_last_event(service: Service) -> None:
    body = service.post("/events", make_body("invalid request"))[2]
    invalid = error_event("422: Unprocessable Content: request validation error: text is required")
    assert body == b"data: one\n\n" + invalid
    body = service.post("/events", make_body("invalid index"))[2]
    assert body == b"data: one\n\n" + error_event("500: Internal Server Error: inference internal error")
    assert "there is no item 1 in a batch of 1" in service.output
    assert service.post("/events", b"{")[2] == error_event(f"400: Bad Request: {INVALID_JSON_ERROR}")


def test_each_event_of_a_batch_goes_to_its_own_client(service: Service) -> None:
    bodies = [b'"one"', b'"two"', b"{", b'"bad"']
    responses = [body for _, _, body in service.post_all("/batch", bodies)]
    assert responses[:2] == [b"data: one of 3\n\n", b"data: two of 3\n\n"]
    assert responses[2] == error_event(f"400: Bad Request: {INVALID_JSON_ERROR}")
    encoding = error_event("500: Internal Server Error: encoding error: encoding error")
    assert responses[3] == b"data: bad of 3\n\n" + encoding


def test_events_of_an_intermediate_stage_are_dropped(service: Service) -> None:
    status, headers, body = service.post("/two-stages", b'{"name": "a"}')
    assert (status, headers["content-type"], json.loads(body)) == (200, "application/json", ["a"])


@pytest.mark.parametrize("how", ["exits", "is killed"])
def test_stream_is_not_restarted_if_its_worker_dies(service: Service, how: str) -> None:
    ready = len(service.log_fields("worker is ready"))
    connection, response = open_stream(service, make_body("exit"))
    pid = int(response.readline().split()[1])
    if how == "exits":
        Path("exit").touch()
    else:
        os.kill(pid, signal.SIGKILL)
    crashed = "500: Internal Server Error: the worker process died while handling this request"
    assert response.read() == b"\n" + error_event(crashed)
    connection.close()
    service.wait_for_log("worker is ready", ready + 1)
    assert notes() == ["started"], "the request ran only once"
    assert service.post("/events", make_body("send", texts=["after"]))[2] == b"data: after\n\n"
