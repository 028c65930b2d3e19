"""`mosectl batch` with large files, and with a server that is busy or loses requests."""

import filecmp
import json
import os
import sys
import threading
from collections.abc import Iterator
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Any

import pytest
from jobs.bulk.calls import SCRIPT
from jobs.bulk.test_bulk_formats import User
from kit import Service

# A process inherits the peak of its parent, so this one must be small.
PEAK_KIB = """import resource, subprocess, sys
subprocess.run(sys.argv[1:], check=True, stdout=sys.stderr)
print(resource.getrusage(resource.RUSAGE_CHILDREN).ru_maxrss)"""


class Handler(BaseHTTPRequestHandler):
    """The result of a job is its body. Each submission takes the next of the server's `faults`."""

    protocol_version = "HTTP/1.1"
    server: Any

    def respond(self, status: int, body: Any) -> None:
        self.send_response(status)
        self.send_header("connection", "close")
        self.end_headers()
        self.wfile.write(body if isinstance(body, bytes) else json.dumps(body).encode())

    def handle_expect_100(self) -> bool:
        return True

    def do_GET(self) -> None:
        if self.path.endswith("/result"):
            return self.respond(200, self.server.jobs[self.path.split("/")[3]])
        return self.respond(404, {"error": {"code": "batch_not_found"}})

    def do_DELETE(self) -> None:
        del self.server.jobs[self.path.split("/")[3]]
        self.respond(204, b"")

    def do_POST(self) -> None:
        self.close_connection = True
        fault = next(self.server.faults, None) if self.path == "/echo" else "no job"
        if fault == "busy":
            self.respond(429, b"too many requests")
            return
        if self.headers["expect"] and fault != "no 100":
            super().handle_expect_100()
        if fault == "broken":
            return
        key, body = self.headers["idempotency-key"], self.rfile.read(int(self.headers["content-length"]))
        if fault != "no job":
            self.server.jobs[key] = body
        if fault == "silent":
            self.rfile.read()
        else:
            self.respond(202, {"id": key})


@pytest.fixture
def uplink() -> Iterator[Any]:
    server: Any
    with ThreadingHTTPServer(("127.0.0.1", 0), Handler) as server:
        server.jobs, server.faults = {}, iter(())
        server.socket.listen(64)
        threading.Thread(target=server.serve_forever, daemon=True).start()
        yield server
        server.shutdown()


@pytest.fixture
def user(uplink: Any, tmp_path: Path) -> Iterator[User]:
    with User(f"http://127.0.0.1:{uplink.server_port}", tmp_path) as user:
        yield user


def added_mib(user: User, route: str) -> float:
    """Returns how much more memory the command needs for the directory `in` than for a tiny file."""
    user.write({"tiny/a": "1"})
    command = (sys.executable, "-c", PEAK_KIB, "mosectl", "batch", user.url + route)
    large, tiny = (int(user.run(*command, *paths, timeout=600).stdout) for paths in [("in", "out"), ("tiny", "other")])
    return (large - tiny) / 1024


def test_a_large_file_outlasts_a_busy_server_with_little_memory(user: User, uplink: Any) -> None:
    uplink.faults = iter(["busy", "busy", "broken", "no 100"])
    user.write({"in/a": os.urandom(1_000_003) * 150})
    assert added_mib(user, "/echo") < 80
    assert filecmp.cmp(user.directory / "in/a", user.directory / user.read("out")[0]["result_file"], shallow=False)


def test_a_file_that_never_passes_names_its_cause_and_blocks_no_other(user: User, uplink: Any) -> None:
    uplink.faults = iter(["broken"] * 5)
    user.write({"in/a": bytes(17 << 20), "in/b": "1"})
    log = user.batch("/echo in out", 5)
    assert f'cannot send "a": cannot reach the server at 127.0.0.1:{uplink.server_port}: ' in log
    assert "broke off 5 times" in log and user.read("out")[1]["result"] == 1


def test_cancel_warns_of_a_job_that_it_cannot_find(user: User, uplink: Any) -> None:
    uplink.faults = iter(["silent"])
    user.write({"in/a": "1"})
    with user.start("/echo in out") as run:
        run.wait_until(lambda: uplink.jobs, "the job")
    (user.directory / "in/a").unlink()
    assert "its job may still run: cannot read the file" in user.batch("/echo in out --cancel")


def test_cancel_finds_the_jobs_whose_ids_have_not_arrived(user: User, uplink: Any) -> None:
    uplink.faults = iter([None] * 9 + ["silent"] * 7 + ["busy"])
    user.write({f"in/{n}": str(n) for n in range(20)})
    with user.start("/echo in out") as run:
        run.wait_until(lambda: len(uplink.jobs) == 16, "two groups of jobs")
    assert ["Sent" in slot for slot in user.journal()["jobs"]["slots"]] == [True] * 8 + [False] * 12
    user.batch("/echo in out --cancel")
    assert not uplink.jobs and not list(user.directory.glob("out*"))


def test_the_rate_limit_of_a_key_fails_no_large_file(tmp_path: Path) -> None:
    script, key = SCRIPT.with_name("formats.py"), "k" * 16
    with (
        Service(tmp_path, script, "--max-request-size=32MiB", env={"MOSEC_KEYS": f"{key} rate=1/s"}) as service,
        User(service.url, tmp_path) as user,
    ):
        user.write({f"in/{n}": bytes(20 << 20) for n in range(2)})
        user.batch(f"/draw in out -H x-api-key:{key}")
        assert [line["status"] for line in user.read("out")] == [200] * 2


@pytest.mark.long
def test_videos_of_300_mb_need_little_memory(tmp_path: Path) -> None:
    with (
        Service(tmp_path, SCRIPT.with_name("formats.py"), "--max-request-size=1GiB") as service,
        User(service.url, tmp_path) as user,
    ):
        video = os.urandom(1_000_003) * 300
        user.write({"in/a.mp4": video})
        os.link(user.directory / "in/a.mp4", user.directory / "in/b.mp4")
        assert added_mib(user, "/draw") < 80
        results = [user.directory / line["result_file"] for line in user.read("out")]
        assert [path.read_bytes()[4:] == video for path in results] == [True] * 2
