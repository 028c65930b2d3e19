"""A script and `mosectl up` serve without the parts of Linux that macOS lacks.

These tests do not select the portable code themselves, so they fail if `make test-portable` does not.
"""

import contextlib
import json
import os
import re
import signal
import socket
import sys
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import psutil
import pytest
from kit import PROGRAMS, ROOT, Cluster, call, fetch, fetch_text, free_address, is_running, read_metric

# 256 open files are the default of macOS.
LAUNCHER = ["unshare", "--map-root-user", "--mount", "prlimit", "--nofile=256:"]
LAUNCHER += [sys.executable, Path(__file__).with_name("without_linux.py")]
SERVICE = """
import os, subprocess
from mosec import Runtime, Server, Worker

class Echo(Worker):
    @classmethod
    def preload(cls):
        from prometheus_client import Counter
        cls.requests = Counter("echoes", "Requests.")

    def forward(self, data):
        assert os.listdir("/proc") == []
        self.requests.inc()
        return [os.getpid(), subprocess.Popen(["sleep", "300"]).pid] if data == "child" else data

class Sizes(Worker):
    def forward(self, items):
        return [len(items)] * len(items)

class Relay(Worker):
    def __init__(self, echo):
        self.echo = echo

    async def forward(self, parts):
        for part in parts:
            yield await self.echo(part)

server = Server(timeout="60s")
echo = server.append_worker(Echo, route="/echo", preload=True, jobs=True)
server.append_worker(Sizes, route="/sizes", max_batch_size=4, max_wait_time=40_000)
server.append_worker(Relay, route="/relay", calls={"echo": echo})
if __name__ == "__main__":
    server.run()
"""


@pytest.fixture
def box():
    with Cluster(inherit=False) as box:
        (box.directory / "project").mkdir()
        (box.directory / "project/server.py").write_text(SERVICE)
        # As on macOS, TMPDIR has 49 characters and leads through a link, and XDG_RUNTIME_DIR is not set.
        temporary = f"{box.directory}/".ljust(48, "t")
        os.symlink(box.directory, temporary)
        box.env |= {"TMPDIR": f"{temporary}/", "XDG_RUNTIME_DIR": None}
        yield box


def check_requests(box, url):
    for size in (100, 100_000, 5 << 20):
        assert call(f"{url}/echo", "x" * size) == "x" * size
    with ThreadPoolExecutor(4) as threads:
        assert list(threads.map(call, [f"{url}/sizes"] * 4, range(4))) == [4] * 4
    parts = ["a", "b" * 300_000, "c"]
    assert fetch_text(f"{url}/relay", json.dumps(parts).encode()) == "".join(f"data: {part}\n\n" for part in parts)
    job = json.loads(fetch(f"{url}/echo", b"7", {"Prefer": "respond-async"}).body)["id"]
    box.wait_until(lambda: fetch(f"{url}/mosec/jobs/{job}/result").body == b"7", "the result of the job")


def check_crash_and_stop(box, url, daemon):
    worker, child = call(f"{url}/echo", "child")
    for descriptor in Path(f"/proc/{worker}/fd").iterdir():
        with contextlib.suppress(FileNotFoundError):  # a thread opens and closes a socket for each page of metrics
            assert "eventfd" not in os.readlink(descriptor)
    assert {each.type for each in psutil.Process(worker).net_connections("unix")} == {socket.SOCK_STREAM}
    os.kill(worker, signal.SIGKILL)
    box.wait_until(lambda: not is_running(child), "that the agent ends the child")
    pids = call(f"{url}/echo", "child")
    box.stop(daemon)
    box.wait_until(lambda: not any(map(is_running, pids)), "that the worker and its child end")


def start_script(box, **options):
    host, port = free_address().split(":")
    command = [sys.executable, "project/server.py", f"--address={host}", f"--port={port}"]
    return box.spawn("server", *LAUNCHER, *command, **options), f"{host}:{port}"


def test_script(box):
    server, url = start_script(box)
    server.wait_for_log("http service is running")
    check_requests(box, url)
    box.wait_until(lambda: read_metric(url, "echoes_total", required=False) == 7, "the metrics of the worker")
    check_crash_and_stop(box, url, "server")
    assert len(re.findall(".*preload.*", server.output)) == 1, server.output


def test_client_for_tests(box):
    code = "from mosec.testing import TestClient\nfrom server import server\n"
    code += "with TestClient(server) as client:\n    assert client.post('/echo', json=3).json() == 3"
    box.run(*LAUNCHER, sys.executable, "-c", code, cwd=box.directory / "project")


@pytest.mark.parametrize("programs", [PROGRAMS, ROOT / "target/debug"], ids=["wheel", "programs of the cluster suite"])
def test_up(box, programs):
    box.env["MOSEC_PYTHON"] = sys.executable
    mosectl = [*LAUNCHER, programs / "mosectl"]
    up = box.spawn("up", *mosectl, "up", "--port=0", "--agents=2")
    url = box.wait_until(lambda: re.search(r"ready on (\S+)\s", up.output), "`mosectl up`")[1]
    box.run(*mosectl, "deploy", "project/server.py")
    check_requests(box, url)
    assert "Echo" in box.run(*mosectl, "status").stdout
    check_crash_and_stop(box, url, "up")


def test_the_code_for_linux_cannot_serve_there(box):
    server, _ = start_script(box, env={"MOSEC_TEST_PORTABLE": None})
    assert "Function not implemented" in server.result(1)
