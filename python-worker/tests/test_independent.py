"""Tests workers whose requests start and end independently: async and yielding `forward` methods, and `StepWorker`."""

import functools
import json
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from http.client import IncompleteRead
from pathlib import Path
from typing import Any

import pytest
from kit import TIMEOUT, Program, Service, wait_until

SERVER = """
import asyncio, os, time
from mosec import Response, Server, ValidationError, Worker

class Count(Worker):
    example = {"count": 2}

    async def forward(self, data, ctx):
        if data["count"] < 0:
            raise ValidationError("count must not be negative")
        for number in range(data["count"]):
            await asyncio.sleep(0.001)
            if data.get("fail") == number:
                raise RuntimeError("private")
            if data.get("exit") == number:
                os._exit(3)
            yield str(number)

class Plain(Worker):
    async def forward(self, data):
        if data.get("block"):
            time.sleep(data["block"])
        await asyncio.sleep(0.05)
        return data

class Raw(Worker):
    resp_mime_type = "application/octet-stream"

    def forward(self, data):
        yield Response(status=201, headers={"x-a": "b"})
        for _ in range(data["blocks"]):
            yield b"x" * 65536

class Either(Worker):
    def forward(self, data):
        yield from data["parts"]
        return data["result"]

if __name__ == "__main__":
    server = Server()
    server.append_worker(Either, route="/either")
    server.append_worker(Count, max_concurrency=64, route="/count", timeout=60)
    server.append_worker(Plain, max_concurrency=64, route="/plain")
    server.append_worker(Raw, route="/raw")
    server.run()
"""


@pytest.fixture(scope="module")
def service(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Service]:
    directory = tmp_path_factory.mktemp("service")
    with Service(directory, SERVER) as running:
        yield running
        assert running.stop() == 0, running.output


def numbers(name: str, count: int) -> bytes:
    return b"".join(b"data: %b%d\n\n" % (name.encode(), number) for number in range(count))


def test_errors_before_the_first_part_have_their_status(service: Service) -> None:
    response = service.post_json("/count", {"count": -1})
    assert (response.status, response.read()) == (422, b"request validation error: count must not be negative")
    response = service.post_json("/count", {"count": 1, "fail": 0})
    assert (response.status, response.read()) == (500, b"inference internal error")


def test_an_error_after_the_first_part_ends_the_stream_with_an_event(service: Service) -> None:
    body = service.post_json("/count", {"count": 3, "fail": 1}).read()
    assert body == numbers("", 1) + (
        b'event: error\ndata: {"error": {"message": "inference internal error", "code": 500}}\n\n'
    )


def test_a_crash_breaks_started_streams(service: Service) -> None:
    response = service.post_json("/count", {"count": 3, "exit": 1})
    with pytest.raises(IncompleteRead):
        response.read()
    assert service.post_json("/count", {"count": 1}).read() == numbers("", 1)


def test_an_async_forward_without_yield_serves_requests_at_the_same_time(service: Service) -> None:
    with ThreadPoolExecutor(40) as threads:
        responses = list(threads.map(lambda index: service.post_json("/plain", {"a": index}).read(), range(40)))
    assert [json.loads(response) for response in responses] == [{"a": index} for index in range(40)]


def test_a_blocking_call_is_named_in_the_log(service: Service) -> None:
    assert service.post_json("/plain", {"block": 1}).status == 200
    wait_until(lambda: 'time.sleep(data[\\"block\\"])' in service.output, "the line is in the log")


def test_a_generator_sends_bytes_with_its_status_and_headers(service: Service) -> None:
    response = service.post_json("/raw", {"blocks": 20})
    assert (response.status, response.headers["x-a"]) == (201, "b")
    assert response.read() == b"x" * 65536 * 20


def test_wrong_combinations_are_rejected(tmp_path: Path) -> None:
    from mosec import Runtime, SSEWorker, StepWorker, Worker

    class Sync(Worker):
        def forward(self, data: Any) -> Any: ...

    class Yields(Worker):
        def forward(self, data: Any) -> Any:
            yield data

    class Sse(SSEWorker):
        def forward(self, data: Any) -> Any:
            yield data

    for worker, options, message in (
        (Sync, {"max_concurrency": 2}, "needs an `async def forward`"),
        (Yields, {"max_batch_size": 2}, "max_batch_size must be 1"),
        (StepWorker, {"max_concurrency": 2}, "set max_batch_size instead"),
        (Sse, {}, "send_stream_event"),
    ):
        with pytest.raises(AssertionError, match=message):
            Runtime(worker, **options)


def test_decorator_can_make_forward_yield() -> None:
    from mosec import Runtime, Worker

    def stream_result(forward: Any) -> Any:
        @functools.wraps(forward)
        async def wrapper(self: Worker, data: Any) -> Any:
            yield forward(self, data)

        return wrapper

    class Decorated(Worker):
        @stream_result
        def forward(self, data: Any) -> Any: ...

    assert [Runtime(Decorated, max_concurrency=count).concurrency for count in (1, 2)] == [1, 2]


DRY_RUN = """
import asyncio, os
from mosec import Done, Server, StepWorker, Worker

class First(Worker):
    example = "a"

    def forward(self, data):
        return data.encode() if "BYTES" in os.environ else data

class Async(Worker):
    def __init__(self):
        asyncio.get_running_loop()

    async def forward(self, data):
        yield data * 1000
        assert "LATE" not in os.environ

class Steps(StepWorker):
    multi_examples = [["b", "c"]]

    def start(self, data):
        return data[1] * self.max_batch_size

    def step(self, states):
        return [Done(state * 1000) for state in states]

if __name__ == "__main__":
    server = Server()
    server.append_worker(First)
    server.append_worker(Async, max_concurrency=4)
    server.append_worker(Steps, max_batch_size=8, route="/steps")
    server.run()
"""


def test_dry_run_encodes_all_parts_of_the_examples(tmp_path: Path) -> None:
    with Program(tmp_path, DRY_RUN, "--dry-run") as program:
        assert program.process.wait(TIMEOUT) == 0, program.output
        messages = [line["fields"]["message"].partition("dry run result: ")[2] for line in program.log_lines()]
        assert [json.loads(report)["result_size"] // 1000 for report in messages if report] == [1, 8]
    with Program(tmp_path, DRY_RUN, "--dry-run", env={"BYTES": "1"}) as program:
        assert program.process.wait(TIMEOUT) == 1
        assert "dry run failed: endpoint /inference: encoding error: set `resp_mime_type`" in program.output
    with Program(tmp_path, DRY_RUN, "--dry-run", env={"LATE": "1"}) as program:
        assert "dry run failed: endpoint /inference: the stream failed" in program.result(1)


def test_result_of_a_generator_is_the_whole_response_or_its_last_part(service: Service) -> None:
    for parts, stream in [([], True), ([], False), ([None], False)]:
        response = service.post_json("/either", {"parts": parts, "result": {"a": 1}, "stream": stream})
        assert (response.headers["content-type"], json.load(response)) == ("application/json", {"a": 1})
    assert service.post_json("/either", {"parts": ["a"], "result": "b"}).read() == b"data: a\n\ndata: b\n\n"
    response = service.post_json("/either", {"parts": [], "result": None})
    assert (response.headers["content-type"], response.read()) == ("text/event-stream", b"")
