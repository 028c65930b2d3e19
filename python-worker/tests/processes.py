"""Runs `python server.py` as a process and gives access to its log and HTTP responses."""

import json
import os
import signal
import socket
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Iterator, Mapping
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from http.client import HTTPConnection, HTTPResponse
from pathlib import Path
from types import TracebackType
from typing import Any, Self

# Maximum time to wait for a process or response, in seconds. Generous, for busy machines.
TIMEOUT = 60
# Response to a body that begins with `{` but is not valid JSON.
INVALID_JSON_ERROR = "decoding error: Expecting property name enclosed in double quotes: line 1 column 2 (char 1)"

# Status, headers and body.
Response = tuple[int, dict[str, str], bytes]


class Program:
    """Runs a script in its own process group, with its output in a file. Kills the group when the `with` block ends.

    `script`: a file, or the text for `server.py` in the directory.
    """

    def __init__(
        self,
        directory: Path,
        script: Path | str,
        *options: str,
        env: Mapping[str, str] | None = None,
        python: str = sys.executable,
    ) -> None:
        script = write_script(directory, script) if isinstance(script, str) else script
        inherited = {key: value for key, value in os.environ.items() if not key.startswith("MOSEC_")}
        self._output = directory / "output"
        with self._output.open("w") as output:
            self.process = subprocess.Popen(
                [python, str(script), *options],
                stdin=subprocess.DEVNULL,
                stdout=output,
                stderr=subprocess.STDOUT,
                env=inherited | dict(env or {}),
                start_new_session=True,
            )

    def __enter__(self) -> Self:
        return self

    def __exit__(self, kind: type[BaseException] | None, error: BaseException | None, at: TracebackType | None) -> None:
        if self.process.poll() is None:
            os.killpg(self.process.pid, signal.SIGKILL)
        self.process.wait(TIMEOUT)

    @property
    def output(self) -> str:
        return self._output.read_text()

    def log_lines(self) -> list[dict[str, Any]]:
        """Returns the log lines that are JSON."""
        return [json.loads(line) for line in self.output.splitlines() if line.startswith("{") and line.endswith("}")]

    def log_fields(self, message: str) -> list[dict[str, Any]]:
        """Returns the fields of log lines with this message."""
        return [line["fields"] for line in self.log_lines() if line["fields"].get("message") == message]

    def wait_for_log(self, message: str, count: int) -> list[dict[str, Any]]:
        """Waits until `count` log lines have this message, and returns their fields."""

        def is_complete() -> bool:
            if len(self.log_fields(message)) >= count:
                return True
            if self.process.poll() is not None:
                raise AssertionError(f"the server exited with {self.process.returncode}:\n{self.output}")
            return False

        wait_until(is_complete, f"{count} lines {message!r}")
        return self.log_fields(message)

    def stop(self, number: signal.Signals = signal.SIGTERM) -> int:
        """Sends a signal, waits for the process and returns its exit code."""
        self.process.send_signal(number)
        return self.process.wait(TIMEOUT)


class Service(Program):
    """A running service on a free port. By default, requests time out after `TIMEOUT`."""

    def __init__(self, directory: Path, script: Path | str, *options: str, **settings: Any) -> None:
        start = time.monotonic()
        defaults = ("--address", "127.0.0.1", "--port", "0", "--timeout", str(TIMEOUT * 1000))
        super().__init__(directory, script, *defaults, *options, **settings)
        try:
            (fields,) = self.wait_for_log("http service is running", 1)
        except BaseException:
            self.__exit__(None, None, None)
            raise
        self.start_seconds = time.monotonic() - start
        self.port = port_from_log(fields)

    def post_json(self, path: str, data: Any, headers: Mapping[str, str] | None = None) -> HTTPResponse:
        """Posts JSON, and returns the response when its head has arrived."""
        connection = HTTPConnection("127.0.0.1", self.port, timeout=TIMEOUT)
        connection.request("POST", path, json.dumps(data, default=str), headers or {})
        return connection.getresponse()

    def get(self, path: str) -> Response:
        return request(self.port, "GET", path)

    def post(self, path: str, body: bytes) -> Response:
        return request(self.port, "POST", path, body)

    def post_all(self, path: str, bodies: list[bytes]) -> list[Response]:
        """Sends all requests at the same time, each on its own connection."""
        barrier = threading.Barrier(len(bodies))

        def send(body: bytes) -> Response:
            barrier.wait(TIMEOUT)
            return self.post(path, body)

        with ThreadPoolExecutor(len(bodies)) as threads:
            return list(threads.map(send, bodies))


def run_python(*arguments: str | Path, **settings: Any) -> "subprocess.CompletedProcess[str]":
    """Runs the interpreter to its end, and captures its output. `settings`: as for `subprocess.run`."""
    return subprocess.run([sys.executable, *arguments], capture_output=True, text=True, timeout=TIMEOUT, **settings)


def write_script(directory: Path, text: str) -> Path:
    path = directory / "server.py"
    path.write_text(text)
    return path


@contextmanager
def reserved_port() -> Iterator[int]:
    """Provides a free port. Until the end of the `with` block, the kernel gives it to no other process.

    Servers can still open it, because they use `SO_REUSEADDR` and this process does not listen.
    """
    with socket.socket() as reservation:
        reservation.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        reservation.bind(("127.0.0.1", 0))
        yield reservation.getsockname()[1]


def port_from_log(fields: dict[str, Any]) -> int:
    """Returns the port from the fields of the log line `http service is running`."""
    return int(fields["addr"].rpartition(":")[2])


def request(port: int, method: str, path: str, body: bytes | None = None) -> Response:
    connection = HTTPConnection("127.0.0.1", port, timeout=TIMEOUT)
    try:
        connection.request(method, path, body)
        response = connection.getresponse()
        return response.status, {name.lower(): value for name, value in response.getheaders()}, response.read()
    finally:
        connection.close()


def wait_until(condition: Callable[[], bool], description: str) -> None:
    deadline = time.monotonic() + TIMEOUT
    while not condition():
        assert time.monotonic() < deadline, f"not within {TIMEOUT} s: {description}"
        time.sleep(0.01)


def is_running(pid: int) -> bool:
    """Returns whether the process exists and is not a zombie."""
    try:
        return Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[0] != "Z"
    except (FileNotFoundError, ProcessLookupError):
        return False


def max_memory(pid: int) -> int:
    """Returns the maximum memory of a process so far, in bytes."""
    (line,) = [line for line in Path(f"/proc/{pid}/status").read_text().splitlines() if line.startswith("VmHWM")]
    return int(line.split()[1]) * 1024
