"""Tests cancelled and expired requests with services run by `python server.py`."""

import json
from http.client import HTTPConnection
from pathlib import Path

import pytest
from kit import TIMEOUT, Service, read_metric, wait_until

# Adds a line to the file `notes` for each request that reaches `forward`. The request `hold` waits until the file `go`
# exists, and the request `wait` until its client disconnects.
SCRIPT = """
import asyncio, os, time
from mosec import Context, Server, Worker

def note(text):
    with open("notes", "a") as notes:
        notes.write(text + "\\n")

class SyncWorker(Worker):
    def forward(self, data, ctx):
        note(f"started {data}")
        if data == "hold":
            while not os.path.exists("go"):
                time.sleep(0.005)
        if data == "wait":
            while not ctx.cancelled():
                time.sleep(0.005)
            note("cancelled")
        return {"id": ctx.request_id, "remaining": ctx.remaining()}

class AsyncWorker(Worker):
    async def forward(self, data, ctx):
        note(f"async started {data}")
        while data == "wait" and not ctx.cancelled():
            await asyncio.sleep(0.005)
        await asyncio.sleep(30 if data == "slow" else 0)
        return data

    async def close(self):
        note("closed")

if __name__ == "__main__":
    server = Server()
    server.append_worker(SyncWorker, route="/sync", timeout=60)
    server.append_worker(AsyncWorker, route="/async", timeout=5)
    server.run()
"""


class ServiceWithNotes(Service):
    """The service of `SCRIPT` in its own directory."""

    def __init__(self, directory: Path, monkeypatch: pytest.MonkeyPatch, *options: str) -> None:
        self.directory = directory
        monkeypatch.chdir(directory)
        super().__init__(directory, SCRIPT, *options)

    def notes(self) -> list[str]:
        path = self.directory / "notes"
        return path.read_text().splitlines() if path.exists() else []

    def wait_for_note(self, note: str) -> None:
        wait_until(lambda: note in self.notes(), note)

    def send(self, path: str, data: str) -> HTTPConnection:
        """Sends a request without waiting for its response."""
        connection = HTTPConnection("127.0.0.1", self.port, timeout=TIMEOUT)
        connection.request("POST", path, json.dumps(data))
        return connection

    def requests_in_progress(self) -> float:
        return read_metric(self.url, "mosec_service_remaining_task")


def test_expired_and_cancelled_requests_in_the_ring_never_start(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    with ServiceWithNotes(tmp_path, monkeypatch, "--timeout", "3000") as service:
        first = service.send("/sync", "hold")
        service.wait_for_note("started hold")
        # This request is already in the worker's ring, from which the dispatcher cannot remove it.
        late = service.send("/sync", "late")
        wait_until(lambda: service.requests_in_progress() == 2, "both requests are in progress")
        assert late.getresponse().status == 408
        assert first.getresponse().status == 408
        (tmp_path / "go").touch()
        status, _, body = service.post("/sync", b'"after"')
        assert (status, len(json.loads(body)["id"])) == (200, 16)
        assert 0 < json.loads(body)["remaining"] <= 3
        assert service.notes() == ["started hold", "started after"]


def test_disconnect_cancels_running_and_waiting_requests(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    with ServiceWithNotes(tmp_path, monkeypatch, "--timeout", "60000") as service:
        client = service.send("/sync", "wait")
        service.wait_for_note("started wait")
        disconnected = service.send("/sync", "disconnected")
        wait_until(lambda: service.requests_in_progress() == 2, "both requests are in progress")
        disconnected.close()
        # Otherwise, the worker could finish the first request before the server knows that this one is cancelled.
        wait_until(lambda: service.requests_in_progress() == 1, "the server has noticed the disconnect")
        client.close()
        service.wait_for_note("cancelled")
        assert service.post("/sync", b'"after"')[0] == 200
        assert service.notes() == ["started wait", "cancelled", "started after"]


def test_async_worker_supports_cancellation_timeout_and_close(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    with ServiceWithNotes(tmp_path, monkeypatch, "--timeout", "60000") as service:
        assert service.post("/async", b'"plain"')[0::2] == (200, b'"plain"')
        status, _, body = service.post("/async", b'"slow"')
        assert (status, body) == (408, b"mosec timeout error: forward timeout after 5s")
        client = service.send("/async", "wait")
        service.wait_for_note("async started wait")
        client.close()
        assert service.post("/async", b'"after"')[0] == 200
        assert service.stop() == 0, service.output
        assert service.notes()[-1] == "closed"
        assert service.output.count("Traceback") == 1, f"only the timeout has a traceback:\n{service.output}"
