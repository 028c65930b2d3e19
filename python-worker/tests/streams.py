"""Starts `stream_service.py` and reads its streams."""

import json
import os
import socket
from collections.abc import Iterator
from contextlib import contextmanager
from http.client import HTTPResponse
from pathlib import Path
from typing import Any

from kit import TIMEOUT, Service, read_metric, wait_until

SCRIPT = Path(__file__).with_name("stream_service.py")
IS_LONG_RUN = "MOSEC_TEST_LONG" in os.environ


class StreamService(Service):
    """Each worker has a route with the name of its class."""

    def __init__(self, directory: Path, *options: str, script: Path = SCRIPT, **stages: dict[str, Any]) -> None:
        self._gates = directory
        env = {"STAGES": json.dumps(stages), "GATES": str(directory)}
        super().__init__(directory, script, *options, env=env)

    def send(self, worker: str, **data: Any) -> HTTPResponse:
        """Sends a request. `begin` of the response waits for its head, and `close` disconnects."""
        body = json.dumps(data)
        with socket.create_connection(("127.0.0.1", self.port), TIMEOUT) as client:
            client.sendall(f"POST /{worker} HTTP/1.1\r\nhost: x\r\ncontent-length: {len(body)}\r\n\r\n{body}".encode())
            return HTTPResponse(client)

    def open(self, worker: str, **data: Any) -> HTTPResponse:
        """Sends a request and waits for the head of the response."""
        response = self.send(worker, **data)
        response.begin()
        return response

    def call(self, worker: str, **data: Any) -> tuple[int, bytes]:
        response = self.open(worker, **data)
        return response.status, response.read()

    def status(self, worker: str) -> dict[str, Any]:
        name = {"name": "status"} if worker == "Steps" else {}
        return events(self.open(worker, case="status", **name))[0]

    def metric(self, name: str) -> float:
        return read_metric(self.url, name)

    def open_gate(self, name: str) -> None:
        (self._gates / name).touch()

    def wait_for_output(self, text: str) -> None:
        wait_until(lambda: text in self.output, f"the log contains {text!r}")

    def wait_until_queued(self, count: int) -> None:
        queues = ("mosec_dispatch_queue_requests", "mosec_agent_queue_requests")
        wait_until(lambda: sum(map(self.metric, queues)) == count, f"{count} requests wait")

    def wait_until_full(self, worker: str, name: str) -> int:
        """Waits until a request with the case `flood` no longer produces blocks. Returns their number."""
        counts = []

        def has_stopped() -> bool:
            counts.append(self.status(worker)["produced"][name])
            return counts[-3:] == counts[-1:] * 3

        wait_until(has_stopped, f"{name} waits for its client")
        return counts[-1]


@contextmanager
def serve(directory: Path, *options: str, **stages: dict[str, Any]) -> Iterator[StreamService]:
    """Runs a service. Checks at the end that it stops, and that asyncio has reported no defects."""
    service = StreamService(directory, *options, **stages)
    with service:
        yield service
        assert service.stop() == 0, service.output
        for text in ("never retrieved", "never awaited", "Task was destroyed", "Exception in", "panicked"):
            assert text not in service.output, service.output


def events(response: HTTPResponse) -> list[Any]:
    """Reads a stream of events that contain JSON."""
    response.begin()
    return [json.loads(line[6:]) for line in response.read().splitlines() if line.startswith(b"data: ")]


def error_part(message: str, code: int) -> dict[str, Any]:
    return {"error": {"message": message, "code": code}}
