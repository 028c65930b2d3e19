"""An open stream delays neither `--reload` nor the end of a `TestClient`."""

import asyncio
import contextlib
import os
import re
import shutil
import time
from concurrent.futures import ThreadPoolExecutor
from http.client import HTTPConnection
from pathlib import Path

import pytest
from kit import ROOT, TIMEOUT, Program, is_running, wait_until

from mosec import Server, SSEWorker, Worker
from mosec.testing import TestClient

pytestmark = pytest.mark.slow


class Parts(Worker):
    def forward(self, _data):
        while True:
            yield os.getpid()
            time.sleep(0.1)


class Events(SSEWorker):
    def forward(self, _data):
        self.send_stream_event(str(os.getpid()))
        time.sleep(2 * TIMEOUT)


class Slow(Worker):
    async def forward(self, path):
        Path(path).touch()
        await asyncio.sleep(4)  # longer than a stream may stay open
        return "done"


def create_server(worker, **options):
    server = Server(timeout="10m", drain_timeout="10m")
    server.append_worker(worker, timeout=600, **options)
    return server


@contextlib.contextmanager
def open_stream(address):
    """Provides the ID of the worker's process."""
    with contextlib.closing(HTTPConnection(address, timeout=TIMEOUT)) as connection:
        connection.request("POST", "/inference", "1")
        with connection.getresponse() as response:
            yield next(int(found[0]) for line in response if (found := re.search(rb"\d+", line)))


@pytest.mark.parametrize("worker", [Parts, Events])
def test_client_ends(worker):
    with (
        ThreadPoolExecutor() as pool,
        TestClient(create_server(worker)) as client,
        open_stream(client.url.removeprefix("http://")) as pid,
    ):
        pool.submit(client.__exit__).result(TIMEOUT)
        assert not is_running(pid)


def test_request_of_a_service_without_streams_finishes(tmp_path):
    with ThreadPoolExecutor() as pool, TestClient(create_server(Slow, max_concurrency=4)) as client:
        response = pool.submit(client.post, "/inference", json=str(tmp_path / "started"))
        wait_until((tmp_path / "started").exists, "the request runs")
    assert response.result().json() == "done"


def test_new_code_serves(tmp_path):
    script = Path(shutil.copy(__file__, tmp_path / "server.py"))
    with Program(
        tmp_path, script, "--port=0", "--address=127.0.0.1", "--reload", env={"PYTHONPATH": ROOT / "tests/support"}
    ) as service:
        with open_stream(f"127.0.0.1:{service.wait_for_port()}") as old:
            (tmp_path / "new.py").touch()
            with open_stream(f"127.0.0.1:{service.wait_for_port(2)}") as new:
                assert is_running(new) and not is_running(old)
        assert service.stop() == 0


if __name__ == "__main__":
    create_server(Parts).run()
