"""Webhooks and traces, which a gateway sends to other servers."""

import json
import socket
import threading
from collections.abc import Iterator
from http.server import BaseHTTPRequestHandler, HTTPServer
from pathlib import Path
from typing import Any

import pytest
from jobs.api.client import SERVICE, Client
from kit import Service, otlp, read_metric, wait_until


class Receiver(HTTPServer):
    """Redirects its first call, and accepts the others."""

    def __init__(self) -> None:
        super().__init__(("127.0.0.1", 0), Handler)
        self.url = f"http://127.0.0.1:{self.server_port}/hook"
        self.calls: list[tuple[str, Any]] = []


class Handler(BaseHTTPRequestHandler):
    server: Receiver

    def do_POST(self) -> None:
        self.server.calls.append((self.path, json.loads(self.rfile.read(int(self.headers["content-length"])))))
        self.send_response_only(307 if len(self.server.calls) == 1 else 204)
        self.send_header("location", "/elsewhere")
        self.end_headers()


@pytest.fixture
def receiver() -> Iterator[Receiver]:
    with Receiver() as receiver:
        threading.Thread(target=receiver.serve_forever, args=(0.02,), daemon=True).start()
        yield receiver
        receiver.shutdown()


def test_allowed_webhook_is_repeated_while_another_hangs(tmp_path: Path, job_store: str, receiver: Receiver) -> None:
    with socket.create_server(("127.0.0.1", 0)) as silent:
        hanging = f"http://127.0.0.1:{silent.getsockname()[1]}"
        with Service(tmp_path, SERVICE, f"--job-store={job_store}", f"--webhooks={receiver.url},{hanging}") as service:
            client = Client(service.url)
            for url in (f"{receiver.url}-evil", f"{receiver.url}/../a", receiver.url.replace("//", "//user@")):
                refused = client.offer({}, headers={"mosec-webhook": url})
                assert (refused.status, b"--webhooks" in refused.body) == (400, True)
            assert read_metric(client.url, "mosec_gateway_jobs_submitted_total", required=False) == 0
            # More than the connections of a receiver.
            for _ in range(40):
                client.submit({}, headers={"mosec-webhook": hanging})
            job = client.submit({"status": 400}, headers={"mosec-webhook": f"{receiver.url}/a?token=b"})
            wait_until(lambda: len(receiver.calls) >= 2, "a second call")
            assert receiver.calls[:2] == [("/hook/a?token=b", {"id": client.status(job)["id"], "status": "failed"})] * 2
            assert "token=b" not in service.output


def test_attempt_continues_the_trace_of_its_submission(tmp_path: Path) -> None:
    with otlp.Receiver() as traces, Service(tmp_path, SERVICE, env=traces.env) as service:
        trace = "ab" * 16
        job = Client(service.url).submit({}, headers={"traceparent": f"00-{trace}-{'cd' * 8}-01"})
        spans = traces.wait_for(trace, "POST /steered", "job /steered")
        assert {f"/mosec/jobs/{span.attributes['mosec.job_id']}" for span in spans} == {job}
