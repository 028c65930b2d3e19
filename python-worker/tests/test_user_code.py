"""Tests unusual user code: child processes, signal handlers, replaced methods and large events."""

import json
import os
import signal
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest
from kit import TIMEOUT, Process, Service, fetch, free_port, wait_until

SCRIPT = """
import multiprocessing, os, signal, subprocess, sys, time
from mosec import Runtime, Server, SSEWorker, Worker

class CallMethod(Worker):
    def forward(self, data):
        return getattr(self, data)()

    def pool(self):
        # The pool ends its children with SIGTERM.
        with multiprocessing.Pool(2) as pool:
            return pool.map(abs, [-1, -2])

    def fork(self):
        child = os.fork()
        if child == 0:
            sys.exit(7)
        return os.waitstatus_to_exitcode(os.waitpid(child, 0)[1])

    def replace_methods(self):
        self.forward = lambda data: "replaced"
        self.serialize = lambda data: data.encode()
        return "original"

class Events(SSEWorker):
    def forward(self, data):
        for count in range(data["count"]):
            self.send_stream_event(str(count) * data["bytes"])

def note(text):
    with open("notes", "a") as notes:
        notes.write(text + "\\n")

if __name__ == "__main__":
    signal.signal(signal.SIGUSR1, lambda *_: note("SIGUSR1"))
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(143))
    server = Server()
    server.register_runtime({"/call": [Runtime(CallMethod)], "/events": [Runtime(Events)]})
    server.run()
    for number in (signal.SIGTERM, signal.SIGINT):
        os.kill(os.getpid(), number)
    time.sleep(0.05)
    note("cleaned up")
"""


@pytest.fixture
def service(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Service]:
    monkeypatch.chdir(tmp_path)
    with Service(tmp_path, SCRIPT, "--timeout", "20000") as running:
        yield running


def call_method(service: Service, name: str) -> object:
    status, _, body = service.post("/call", json.dumps(name).encode())
    return json.loads(body) if status == 200 else (status, body)


def test_workers_can_start_child_processes(service: Service) -> None:
    for _ in range(5):
        assert call_method(service, "pool") == [1, 2]
    assert call_method(service, "fork") == 7
    assert call_method(service, "fork") == 7, "the worker still works after its child has exited"
    exits = [line for line in service.log_lines() if line["fields"]["message"] == "worker ended"]
    assert exits == []


def test_worker_can_replace_its_methods_at_runtime(service: Service) -> None:
    assert service.post("/call", b'"replace_methods"')[2] == b"original"
    assert service.post("/call", b"1")[2] == b"replaced"


def test_large_events_are_complete(service: Service) -> None:
    for count, size in ((3, 1_000_000), (20, 300_000)):
        body = json.dumps({"count": count, "bytes": size}).encode()
        status, _, events = service.post("/events", body)
        expected = b"".join(b"data: " + str(n).encode() * size + b"\n\n" for n in range(count))
        assert (status, events == expected) == (200, True), events[-200:]


def test_signal_handlers_of_the_script_run(service: Service, tmp_path: Path) -> None:
    service.process.send_signal(signal.SIGUSR1)
    notes = tmp_path / "notes"
    wait_until(lambda: notes.exists() and notes.read_text() == "SIGUSR1\n", "the handler runs while the service serves")
    # As in MOSEC, `run` replaces the handlers of SIGTERM and SIGINT and does not restore them.
    assert service.stop() == 0
    assert notes.read_text() == "SIGUSR1\ncleaned up\n"


def test_exception_in_a_signal_handler_stops_the_service(tmp_path: Path) -> None:
    script = tmp_path / "server.py"
    script.write_text(
        """
import signal
from mosec import Server, Worker

class Echo(Worker):
    def forward(self, data):
        return data

def fail(*_):
    raise RuntimeError("enough")

if __name__ == "__main__":
    signal.signal(signal.SIGUSR1, fail)
    server = Server()
    server.append_worker(Echo)
    server.run()
"""
    )
    with Service(tmp_path, script) as service:
        assert service.post("/inference", b"1")[0] == 200
        os.kill(service.process.pid, signal.SIGUSR1)
        assert service.process.wait(TIMEOUT) == 1
        assert service.output.rstrip().endswith("RuntimeError: enough")


def test_directory_with_main_module_can_be_run(tmp_path: Path) -> None:
    """Tests `python DIRECTORY` with a `__main__.py` and other modules."""
    directory = tmp_path / "app"
    directory.mkdir()
    (directory / "model.py").write_text("def twice(data):\n    return data * 2\n")
    (directory / "__main__.py").write_text(
        """
import model
from mosec import Server, Worker

class Twice(Worker):
    def forward(self, data):
        return model.twice(data)

if __name__ == "__main__":
    server = Server()
    server.append_worker(Twice)
    server.run()
"""
    )
    with Service(tmp_path, directory) as service:
        assert service.post("/inference", b"2")[2] == b"4"
        assert service.stop() == 0


@pytest.mark.parametrize("closed", ["2>&-", "<&- >&- 2>&-"])
def test_service_runs_without_standard_streams(tmp_path: Path, closed: str) -> None:
    """Some supervisors start processes without standard streams."""
    (tmp_path / "server.py").write_text(SCRIPT.replace("server.run()", "print('never seen'); server.run()", 1))
    port = free_port()
    command = f'exec "$0" server.py --address 127.0.0.1 --port {port} {closed}'
    with Process(["sh", "-c", command, sys.executable], tmp_path / "log", cwd=tmp_path) as server:
        url = f"127.0.0.1:{port}/call"
        server.wait_until(lambda: fetch(url, b'"fork"').body == b"7", "a response", ignore=(OSError,))
        assert server.stop() == 0
