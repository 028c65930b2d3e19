"""Tests generators behind earlier stages, and the retries of their requests."""

import json
import os
import re
import signal
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from http.client import HTTPResponse, IncompleteRead
from pathlib import Path

import pytest
from kit import TIMEOUT, Program, Service

WORKERS = """
import asyncio, os
from mosec import Done, Server, StepWorker, ValidationError, Worker, get_logger

class Split(Worker):
    def forward(self, data):
        return [tuple(item["text"].split()) if "text" in item else ValidationError("no text") for item in data]

class Events(Worker):
    async def forward(self, data):
        for word in data:
            yield word

class Lines(StepWorker):
    resp_mime_type = "application/x-ndjson"

    def start(self, data):
        return iter(data)

    def step(self, states):
        return [next(([word] for word in words), Done()) for words in states]

class Raw(Worker):
    resp_mime_type = "audio/pcm"

    def forward(self, data):
        yield from map(str.encode, data)

class Prepare(Worker):
    def forward(self, data):
        get_logger().info("prepared")
        return data

class Fragile(Worker):
    async def forward(self, data):
        get_logger().info("started")
        if data.get("begin"):
            yield os.getpid()
        while not os.path.exists(data["gate"]):
            await asyncio.sleep(0.01)
        if data.get("crash"):
            get_logger().info("crashing")
            os._exit(3)
        yield "end"

if __name__ == "__main__":
    server = Server()
"""


def script_with(*stages: str) -> str:
    return WORKERS + "".join(f"    server.append_worker({stage})\n" for stage in stages) + "    server.run()"


@pytest.fixture(scope="module")
def service(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Service]:
    directory = tmp_path_factory.mktemp("service")
    script = script_with(
        "Split, max_batch_size=8, route=['/events', '/lines', '/raw']",
        "Events, max_concurrency=4, route=['/events', '/direct']",
        "Lines, max_batch_size=4, route='/lines'",
        "Raw, route='/raw'",
    )
    with Service(directory, script) as running:
        yield running
        assert running.stop() == 0, running.output


@pytest.mark.parametrize(
    ("path", "streamed", "single"),
    [
        ("/events", b"data: a\n\ndata: b\n\n", b'"ab"'),
        ("/lines", b'["a"]\n["b"]\n', b'[["a"],["b"]]'),
        ("/raw", b"ab", b"ab"),
    ],
)
def test_last_stage_streams_or_sends_one_response(service: Service, path: str, streamed: bytes, single: bytes) -> None:
    response = service.post_json(path, {"text": "a b"})
    assert response.chunked and response.read() == streamed
    response = service.post_json(path, {"text": "a b", "stream": False})
    assert not response.chunked and response.read().replace(b" ", b"") == single


def test_requests_of_a_batch_get_their_own_streams_and_errors(service: Service) -> None:
    bodies = [b'{"text": "%d"}' % number for number in range(30)]
    *responses, invalid, empty = service.post_all("/events", [*bodies, b"{}", b""])
    assert [body for _, _, body in responses] == [b"data: %d\n\n" % number for number in range(30)]
    for status, _, body in (invalid, empty):
        assert (status, body) == (422, b"request validation error: no text")


def test_large_result_reaches_the_last_stage(service: Service) -> None:
    assert service.post_json("/raw", {"text": "x" * (8 << 20)}).read() == b"x" * (8 << 20)


def test_stage_can_be_first_on_one_route_and_later_on_another(service: Service) -> None:
    assert service.post_json("/direct", ["a"]).read() == b"data: a\n\n"
    assert service.post_json("/direct", ["a", "b"], {"mosec-stream": "false"}).read() == b'"ab"'


def test_trace_shows_the_time_until_the_head(service: Service) -> None:
    timing = service.post_json("/events", {"text": "a"}, {"mosec-trace": "1"}).headers["server-timing"]
    assert re.findall(r"(?:^|, )([\w-]+)", timing) == ["total", "gateway", "queue-2", "worker-2"]
    assert "server-timing" not in service.post_json("/events", {"text": "a"}).headers


def test_generator_must_be_the_last_stage(tmp_path: Path) -> None:
    with Program(tmp_path, script_with("Events", "Prepare"), "--port", "0") as program:
        assert program.process.wait(TIMEOUT) != 0
        assert "as the last stage, because it yields" in program.output


def test_request_waits_for_as_long_as_the_timeout_of_its_stage(tmp_path: Path) -> None:
    script = script_with(f"Fragile, timeout={TIMEOUT}")
    with Service(tmp_path, script, "--timeout", "50") as service, ThreadPoolExecutor() as threads:
        first = service.post_json("/inference", {"begin": True, "gate": tmp_path / "never"})
        second = threads.submit(service.post_json, "/inference", {"gate": tmp_path})
        with pytest.raises(TimeoutError):
            second.result(0.5)
        first.close()
        assert second.result(TIMEOUT).status == 200


def begin(service: Service, gate: Path) -> tuple[int, HTTPResponse]:
    """Opens a stream that ends when `gate` exists. Also returns the process that serves it."""
    response = service.post_json("/inference", {"begin": True, "gate": gate})
    return int(response.readline().removeprefix(b"data:")), response


def test_crash_fails_only_begun_requests_and_its_cause(tmp_path: Path) -> None:
    script = script_with("Prepare", "Fragile, max_concurrency=64")
    with Service(tmp_path, script) as service, ThreadPoolExecutor(24) as threads:
        begun = [begin(service, tmp_path / "never")[1] for _ in range(40)]
        waiting = [
            threads.submit(service.post_json, "/inference", {"gate": tmp_path / "go", "stream": False})
            for _ in range(23)
        ]
        service.wait_for_log("started", 63)
        cause = threads.submit(service.post_json, "/inference", {"gate": tmp_path, "crash": True})
        # The 24 requests run together once more, and then one at a time.
        service.wait_for_log("crashing", 2)
        (tmp_path / "go").touch()
        for response in begun:
            with pytest.raises(IncompleteRead):
                response.read()
        assert [future.result(TIMEOUT).read() for future in waiting] == [b'"end"'] * 23
        response = cause.result(TIMEOUT)
        assert (response.status, response.read()) == (500, b"the worker process died while handling this request")
        assert (len(service.log_fields("crashing")), len(service.log_fields("prepared"))) == (3, 64)


def test_request_that_crashes_a_worker_does_not_reach_the_streams_of_another(tmp_path: Path) -> None:
    with Service(tmp_path, script_with("Fragile, num=2, max_concurrency=8")) as service:
        service.wait_for_log("worker is ready", 2)
        _, stream = begin(service, tmp_path / "go")
        assert service.post_json("/inference", {"gate": tmp_path, "crash": True}).status == 500
        (tmp_path / "go").touch()
        assert stream.read().endswith(b"data: end\n\n")


def test_requests_of_a_killed_worker_move_to_a_busy_one(tmp_path: Path) -> None:
    script = script_with("Fragile, num=2, max_concurrency=8")
    with Service(tmp_path, script) as service, ThreadPoolExecutor() as threads:
        pids = {int(fields["pid"]) for fields in service.wait_for_log("worker is ready", 2)}
        busy, stream = begin(service, tmp_path / "go")
        moved = threads.submit(
            service.post_json, "/inference", {"begin": True, "gate": tmp_path / "go", "stream": False}
        )
        service.wait_for_log("started", 2)
        (other,) = pids - {busy}
        os.kill(other, signal.SIGKILL)
        service.wait_for_log("started", 3)
        (tmp_path / "go").touch()
        assert json.load(moved.result(TIMEOUT)) == [busy, "end"]
        assert stream.read().endswith(b"data: end\n\n")
