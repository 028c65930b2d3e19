"""Runs a service in its own process, sends requests to it and reads its output."""

import os
import signal
import subprocess
from collections.abc import Callable
from concurrent.futures import Future, ThreadPoolExecutor
from pathlib import Path
from typing import Any

from kit import Cluster, Process, WaitTimeout, free_port, wait_until

from . import wire
from .sides import SERVICES, Side
from .wire import Connection, Response, Stream

# Long enough for slow machines that run several services at the same time.
START_TIMEOUT = 60.0
TIMEOUT = 15.0
STOP_TIMEOUT = 30.0


class Service:
    """A service that runs on MOSEC or on this project."""

    def __init__(self, sandbox: Cluster, side: Side, file: str, options: tuple[str, ...]) -> None:
        self.port = free_port()
        #: Directory for notes and output of the service. Workers get it in the variable `COMPAT_DIRECTORY`.
        self.directory = sandbox.directory
        self.daemon = self._start(sandbox, side, file, options)
        self.process = self.daemon.process

    def _start(self, sandbox: Cluster, side: Side, file: str, options: tuple[str, ...]) -> Process:
        command = [side.python, *file.split(), "--port", self.port, *options]
        with (self.directory / "out").open("wb") as stdout:
            return sandbox.spawn("server", *command, cwd=SERVICES, stdout=stdout, start_new_session=True)

    # Requests.

    def get(self, path: str, **named: Any) -> Response:
        return self.request("GET", path, **named)

    def post(self, body: bytes, path: str = "/inference", **named: Any) -> Response:
        return self.request("POST", path, body, **named)

    def request(
        self,
        method: str,
        path: str,
        body: bytes | None = None,
        headers: dict[str, str] | None = None,
        timeout: float = wire.TIMEOUT,
    ) -> Response:
        data = wire.encode_request(method, path, body, headers)
        return wire.exchange(self.port, data, head_only=method == "HEAD", timeout=timeout)

    def send_raw(self, data: bytes, **named: Any) -> Response:
        return wire.exchange(self.port, data, **named)

    def connect(self, timeout: float = wire.TIMEOUT) -> Connection:
        return Connection(self.port, timeout)

    def stream(self, body: bytes, path: str = "/inference", timeout: float = wire.TIMEOUT) -> Stream:
        """Sends a request and reads only the headers of the response."""
        connection = self.connect(timeout)
        connection.send(wire.encode_request("POST", path, body))
        return Stream(connection)

    def in_background(self, call: Callable[..., Any], *args: Any, **named: Any) -> "Future[Any]":
        """Calls a function in a new thread."""
        pool = ThreadPoolExecutor(1)
        future = pool.submit(call, *args, **named)
        pool.shutdown(wait=False)
        return future

    def post_all(self, bodies: list[bytes], path: str = "/inference", **named: Any) -> list[Response]:
        """Sends all requests at the same time. Returns the responses in the order of the bodies."""
        with ThreadPoolExecutor(max(1, len(bodies))) as pool:
            return list(pool.map(lambda body: self.post(body, path, **named), bodies))

    def wait_for_in_progress(self, count: int) -> bool:
        """Waits until the metrics show this number of requests in progress. Returns false after a timeout."""
        expected = f"_remaining_task {count}\n"
        return self.wait_until(lambda: expected in self.get("/metrics").body.decode())

    # Output and notes.

    @property
    def stdout(self) -> str:
        return (self.directory / "out").read_text(errors="replace")

    @property
    def stderr(self) -> str:
        return self.daemon.output

    def wait_for_log(self, part: str) -> bool:
        """Waits until the log contains `part`. Returns false after a timeout."""
        return self.wait_until(lambda: part in self.stderr)

    def read_notes(self, name: str) -> str:
        """Returns the notes that workers have written to a file with this name."""
        path = self.directory / name
        return path.read_text() if path.exists() else ""

    def wait_for_notes(self, name: str, count: int) -> list[str]:
        """Waits until workers have written this number of notes to a file. Returns the notes."""
        # Some workers write notes while they start.
        self.wait_until(lambda: len(self.read_notes(name).splitlines()) >= count, START_TIMEOUT)
        return self.read_notes(name).splitlines()

    def release(self, name: str) -> None:
        """Creates the file that workers wait for with `wait_for`."""
        (self.directory / name).touch()

    # Start and stop.

    def wait_until(self, condition: Callable[[], Any], timeout: float = TIMEOUT) -> bool:
        """Waits until the condition is true. Returns false after a timeout."""
        try:
            return bool(wait_until(condition, "a condition", timeout))
        except WaitTimeout:
            return False

    def wait_until_ready(self) -> "Service":
        """Waits until the port is open. Raises an error if the service exits."""
        self.daemon.wait_until(lambda: self.get("/").status != "refused", "an open port")
        return self

    def wait_for_start_or_exit(self) -> None:
        """Waits until the service is ready or has exited, for services that only start on one side."""
        self.wait_until(lambda: self.process.poll() is not None or self.get("/").status == 200, START_TIMEOUT)

    def signal(self, number: int = signal.SIGTERM) -> None:
        self.process.send_signal(number)

    def wait_for_exit(self, timeout: float = STOP_TIMEOUT) -> int | str:
        """Waits for the service to exit. Returns its exit code, or `still running` after a timeout."""
        try:
            return self.process.wait(timeout)
        except subprocess.TimeoutExpired:
            return "still running"

    def stop(self) -> int | str:
        """Stops the service and returns its exit code."""
        if self.process.poll() is None:
            self.signal()
        return self.wait_for_exit()

    def processes(self) -> list[int]:
        """Returns the ids of all running processes of the service, including workers."""
        return [pid for pid in _pids() if _session_of(pid) == self.process.pid]


class ClusterService(Service):
    """A service on a cluster with two agents, which runs in one process."""

    def _start(self, sandbox: Cluster, side: Side, file: str, options: tuple[str, ...]) -> Process:
        daemon = sandbox.up("--port", self.port, "--agents=2", cwd=SERVICES, start_new_session=True)
        sandbox.mosectl("deploy", file, "--name", "service", "--", *options, cwd=SERVICES)
        return daemon


def _pids() -> list[int]:
    return [int(name) for name in os.listdir("/proc") if name.isdigit()]


def _session_of(pid: int) -> int | None:
    try:
        fields = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()
    except OSError:
        return None
    return None if fields[0] == "Z" else int(fields[3])
