"""Tests `mosec.testing`, and `Server.run` in threads and notebooks. Workers load their classes from this file."""

import email
import io
import os
import signal
import socket
import subprocess
import sys
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import pytest
from kit import TIMEOUT, Program, fetch, is_running

from mosec import Context, Server, ValidationError, Worker
from mosec.testing import StartError, StatusError, TestClient  # noqa: E402

pytestmark = pytest.mark.slow


class Double(Worker):
    def forward(self, data: Any) -> Any:
        if "x" not in data:
            raise ValidationError("x is missing")
        time.sleep(data.get("sleep", 0))
        return {"y": data["x"] * 2, "pid": os.getpid()}


class Raw(Worker):
    request_headers = ["content-type"]

    def deserialize(self, data: bytes) -> str:
        return data.decode("latin-1")

    def forward(self, data: str, ctx: Context) -> Any:
        return [ctx.headers.get("content-type"), data]


class Endless(Worker):
    def forward(self, data: Any) -> Iterator[str]:
        while True:
            yield "part"
            time.sleep(0.01)


class Broken(Double):
    def __init__(self) -> None:
        raise OSError("no model here")


class NeverReady(Double):
    def __init__(self) -> None:
        time.sleep(TIMEOUT * 10)


def serve(**routes: type[Worker]) -> Server:
    sys.argv = ["server.py", "--port", "0", "--timeout", str(TIMEOUT * 1000)]
    server = Server()
    for name, worker in routes.items():
        server.append_worker(worker, route=f"/{name}")
    return server


@pytest.fixture(scope="module")
def client() -> Iterator[TestClient]:
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(sys, "argv", [])
        server = serve(double=Double, raw=Raw, endless=Endless)
    with TestClient(server) as running:
        yield running


def test_requests_get_results_and_errors(client: TestClient) -> None:
    response = client.post("/double", json={"x": 2})
    assert (response.status_code, response.headers["Content-Type"]) == (200, "application/json")
    assert response.json()["y"] == 4 and response.json()["pid"] != os.getpid()
    response = client.post("/double", json={})
    assert (response.status_code, response.text) == (422, "request validation error: x is missing")
    with pytest.raises(ValueError, match="found <TestResponse 422 'request validation error"):
        response.json()
    with pytest.raises(StatusError, match=f"{response.headers['x-request-id']} failed with status 422: .* is missing"):
        response.raise_for_status()
    assert client.get("/", params={"a": "b c"}).raise_for_status().text == "MOSEC service"
    assert client.post("/raw", content=bytes(30_000_000)).status_code == 413


def test_bodies_are_encoded(client: TestClient) -> None:
    for options, expected in [
        ({"json": None}, ["application/json", "null"]),
        ({"json": 1, "headers": {"Content-Type": "a/b"}}, ["a/b", "1"]),
        ({"content": b"\xff"}, [None, "\xff"]),
        ({"data": {"a": ["b c", 1]}}, ["application/x-www-form-urlencoded", "a=b+c&a=1"]),
    ]:
        assert client.post("/raw", **options).json() == expected
    files = {"one": ("a.wav", io.BytesIO(b"\xff\r\n"), "audio/wav"), "two": b"2"}
    content_type, body = client.post("/raw", data={"n": 1}, files=files).json()
    form = email.message_from_bytes(f"content-type: {content_type}\r\n\r\n{body}".encode("latin-1"))
    assert [
        (
            part.get_param("name", header="content-disposition"),
            part.get_filename(),
            part["content-type"],
            part.get_payload(decode=True),
        )
        for part in form.get_payload()
    ] == [
        ("n", None, None, b"1"),
        ("one", "a.wav", "audio/wav", b"\xff\r\n"),
        ("two", "upload", "application/octet-stream", b"2"),
    ]
    with pytest.raises(TypeError, match="expected one body"):
        client.post("/raw", json=1, content=b"")


def test_streams_are_read_before_they_end(client: TestClient) -> None:
    for _ in range(2):  # the worker is free again after the client has disconnected
        with client.stream("POST", "/endless", json={}) as response:
            assert next(response.iter_lines()) == "data: part"


def test_clients_run_together_and_in_turn_and_leave_nothing() -> None:
    server = serve(double=Double)
    before = dict(os.environ), signal.getsignal(signal.SIGINT)

    def use(client: TestClient) -> int:
        with client:
            return client.post("/double", json={"x": 1}).json()["pid"]

    first = TestClient(server)
    with ThreadPoolExecutor(2) as threads:
        pids = list(threads.map(use, [first, TestClient(server)]))
    pids.append(use(first))
    assert len(set(pids)) == 3 and not any(map(is_running, pids))
    assert (dict(os.environ), signal.getsignal(signal.SIGINT)) == before
    with pytest.raises(RuntimeError, match="not running: use `with"):
        first.get("/")


def test_options_replace_those_of_the_server() -> None:
    with TestClient(serve(double=Double), "--timeout", "50", "--port", "1") as client:
        assert not client.url.endswith(":1")
        assert client.post("/double", json={"x": 1, "sleep": 30}).status_code == 408


def test_failed_start_raises_its_cause() -> None:
    with pytest.raises(StartError, match="OSError: no model here"), TestClient(serve(a=Broken)):
        pass
    with pytest.raises(StartError, match="not ready after 0.1s"), TestClient(serve(a=NeverReady), start_timeout=0.1):
        pass


SERVICE = """
from mosec import Server, Worker

class Divide(Worker):
    def forward(self, data):
        return 1 / data

server = Server()
server.append_worker(Divide)
"""

TESTS = """
import pytest
from app import server
from mosec.testing import TestClient

@pytest.fixture(scope="module")
def client():
    with TestClient(server) as client:
        yield client

def test_passes(client):
    assert client.post("/inference", json=2).json() == 0.5

def test_fails(client):
    assert client.post("/inference", json=0).status_code == 200
"""


@pytest.mark.parametrize("options", [[], ["-n", "1"]])
def test_pytest_shows_the_errors_of_workers(tmp_path: Path, options: list[str]) -> None:
    (tmp_path / "service").mkdir()
    (tmp_path / "service" / "app.py").write_text(SERVICE)
    (tmp_path / "service" / "test_app.py").write_text(TESTS)
    # Neither the options of pytest nor a server on the configured port may affect the service.
    command = [Path(sys.executable).with_name("pytest"), "-p", "xdist", "--log-level=INFO", *options]
    with socket.create_server(("127.0.0.1", 0)) as taken:
        env = os.environ | {"MOSEC_PORT": str(taken.getsockname()[1]), "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"}
        done = subprocess.run(command, cwd=tmp_path, env=env, capture_output=True, text=True, timeout=TIMEOUT)
    assert "1 failed, 1 passed" in done.stdout, done.stdout + done.stderr
    captured = done.stdout.partition("Captured stderr call")[2]
    assert f'(most recent call last):\n  File "{tmp_path}/service/app.py", line 6, in forward' in captured, captured
    assert "\nZeroDivisionError" in captured


@pytest.mark.parametrize("order", [1, -1])
def test_script_can_test_while_the_configured_port_is_in_use(tmp_path: Path, order: int) -> None:
    imports = ["from app import server", "from mosec.testing import TestClient"][::order]
    (tmp_path / "app.py").write_text(SERVICE)
    (tmp_path / "check.py").write_text("\n".join(imports))
    with socket.create_server(("127.0.0.1", 0)) as taken:
        env = os.environ | {"MOSEC_PORT": str(taken.getsockname()[1])}
        assert subprocess.run([sys.executable, tmp_path / "check.py"], env=env, timeout=TIMEOUT).returncode == 0


THREAD = """
import signal, threading
from app import server
from mosec import get_logger

if __name__ == "__main__":
    def on_first_interrupt(*_):
        signal.signal(signal.SIGINT, lambda *_: server.stop())
        get_logger().info("interrupted")

    signal.signal(signal.SIGINT, on_first_interrupt)
    thread = threading.Thread(target=server.run)
    thread.start()
    thread.join()
    signal.raise_signal(signal.SIGTERM)
"""


def test_server_in_a_thread_leaves_signals_to_the_program(tmp_path: Path) -> None:
    (tmp_path / "app.py").write_text(SERVICE)
    (tmp_path / "main.py").write_text(THREAD)
    with Program(tmp_path, tmp_path / "main.py", "--port", "0", "--timeout", str(TIMEOUT * 1000)) as program:
        port = program.wait_for_port()
        program.process.send_signal(signal.SIGINT)
        program.wait_for_log("interrupted", 1)
        assert fetch(f"127.0.0.1:{port}/inference", b"2")[::2] == (200, b"0.5")
        assert program.stop(signal.SIGINT) == -signal.SIGTERM
        assert program.log_fields("mosec service halted normally [0]")


def test_stop_before_run_is_not_lost() -> None:
    server = serve(a=NeverReady)
    server.stop()
    with ThreadPoolExecutor(1) as threads:
        threads.submit(server.run).result(TIMEOUT)


NOTEBOOK = """
import signal
from app import server
from mosec import Server, Worker

handler = signal.getsignal(signal.SIGINT)
for _ in range(2):
    server.run()
    assert signal.getsignal(signal.SIGINT) == handler

class InCell(Worker):
    def forward(self, data): ...

server.append_worker(InCell)
server.run()
"""


def test_notebook_runs_imported_classes_and_explains_others(tmp_path: Path) -> None:
    (tmp_path / "app.py").write_text(SERVICE)
    kernel = tmp_path / "ipykernel_launcher.py"
    kernel.write_text(NOTEBOOK)
    # argparse takes `--f` as an abbreviation of `--forward-grace`.
    with Program(tmp_path, kernel, "--f=kernel.json", env={"MOSEC_PORT": "0", "MOSEC_TIMEOUT": "60000"}) as program:
        for run in (1, 2):
            port = program.wait_for_port(run)
            assert fetch(f"127.0.0.1:{port}/inference", b"2")[::2] == (200, b"0.5")
            program.process.send_signal(signal.SIGINT)
        assert program.process.wait(TIMEOUT) == 1
        assert "`%%writefile workers.py`, and use `from workers import InCell`" in program.output
