"""Starts an engine, checks its health, and stops it. Runs in the process that the node agent starts for a replica.

When this process has ended, the node agent stops all that remain of the engine (crates/shm-ring/src/family.rs).
"""

import contextlib
import functools
import http.client
import os
import queue
import re
import shlex
import signal
import socket
import string
import subprocess
import threading
import time
import urllib.parse
from collections.abc import Callable

from mosec import _native, _status
from mosec._engines import container, interpreter, ports, ranks, reports
from mosec._engines.health import FAILED_SETUP, HealthRule
from mosec._native import Channel
from mosec._spec import ContainerSpec, StageSpec, WorkerSpec
from mosec.log import internal_logger

# Pause between health checks while the engine starts, and the longest pause after that.
_START_INTERVAL = 0.05
_HEALTH_INTERVAL = 5.0
# Time after which the log explains why an engine is not ready. The pause then doubles up to the second value.
_FIRST_NOTE = 3.0
_MAX_NOTE_PAUSE = 20.0
# Time limit for the first attempts to reach a container.
_PROBE_TIMEOUT = 1.0
# Time without a response to a health check after which the status has a warning.
_SILENCE_WARNING = 20.0
# Maximum size that is read of the response to a health check.
_MAX_HEALTH_BYTES = 64 * 1024
_NO_RESPONSE = "did not respond"
_ONLY_HTTP2 = "responded with HTTP/2"
# A server of HTTP/2 begins with a frame of the type SETTINGS for stream 0.
_HTTP2_START = re.compile(rb"\x00..\x04\x00{5}", re.DOTALL)
# Number of consecutive failed health checks after which the engine is restarted.
_MAX_ERRORS = 3
# Time in which the main process of the engine can stop the others. The node agent kills this process after 5 s.
_STOP_TIMEOUT = 3.0
# The node agent creates this file while the engine sends data to clients (see its `engine_activity.rs`).
_ACTIVITY_FILE = ".active"
# `{model_dir}`, `{model_dir_2}` and so on. After `$`, it is a variable of a shell.
_MODEL_DIR = re.compile(r"(?<!\$)\{(model_dir(?:_[0-9]+)?)\}")

# Returns the problem that the status and the body of a health check show.
_Judge = Callable[[int, bytes], str | None]


def run(channel: Channel, spec: WorkerSpec) -> int:
    """Runs the engine until the node agent stops it or it fails. Returns the exit status."""
    stage = spec["stage"]
    engine = stage["engine"]
    name = f"<{stage['name']}|{spec['replica']}>"
    # Handlers, in contrast to SIG_IGN, are not inherited by the engine.
    for number in (signal.SIGTERM, signal.SIGINT):
        signal.signal(number, lambda _number, _frame: None)
    if spec.get("reports_warnings"):
        _status.send = channel.report_warning
    directory = channel.create_socket_dir()
    launch = spec.get("container")
    rank = spec.get("rank")
    # The container of a rank shares the network of the host, so it is reached like any process.
    published = None if rank else launch
    address = _Address(directory, engine["command"], published)
    if rank:
        address.command = [ranks.substitute(argument, rank) for argument in address.command]
    try:
        if launch:
            process = container.start(launch, address.port if published else None, address.command, directory)
        else:
            command, variables = interpreter.prepare(address.command, directory)
            process = subprocess.Popen(
                command,
                stdin=subprocess.DEVNULL,
                env=variables,
                umask=-1 if (umask := spec.get("umask")) is None else umask,
            )
    except OSError as error:
        channel.report_failed_start(reports.cannot_start((launch["options"] if launch else address.command)[0], error))
        return 1
    try:
        if rank and rank["number"] > 0:
            # Only rank 0 has a health check, and the node agent knows its result.
            problem = _watch_for_end(channel, process, lambda: True).get()
        else:
            problem = _supervise(channel, process, address, stage, name)
        if problem is not None:
            if published and problem.endswith(_NO_RESPONSE):
                problem += f"; {container.explain_silence(published, container.find_listeners(published))}"
            channel.report_failed_start(problem)
            return 1
        return 0
    finally:
        _stop(process)


class _Address:
    """Address on which the engine has to listen, and its command with this address."""

    def __init__(self, directory: str, command: str, launch: ContainerSpec | None = None) -> None:
        """With `launch`, `{port}` is the port in the container, to which the runtime forwards `port`."""
        self.launch = launch
        container_port = launch["port"] if launch else None
        # llama.cpp only uses a Unix socket if the path has this ending.
        self._socket = os.path.join(directory, "engine.sock")
        self._activity = os.path.join(directory, _ACTIVITY_FILE)
        self.port = ports.reserve() if container_port or "{port}" in command else 0
        self._is_tcp = "{socket}" not in command
        values = {"{socket}": self._socket, "{port}": str(container_port or self.port)}
        self.command = shlex.split(command)
        for placeholder, value in values.items():
            self.command = [argument.replace(placeholder, value) for argument in self.command]
        self.command = [_MODEL_DIR.sub(_model_dir, argument) for argument in self.command]
        self._tcp = ("127.0.0.1", self.port)
        self._heard_at = time.monotonic()

    @property
    def text(self) -> str:
        return f"{self._tcp[0]}:{self._tcp[1]}" if self._is_tcp else self._socket

    def bypass_published_port(self) -> None:
        """Connects to a container directly if that works, because Docker passes each connection through a proxy."""
        if self.launch and (own := container.find_own_address(self.launch)):
            with contextlib.suppress(OSError), socket.create_connection(own, _PROBE_TIMEOUT):
                self._tcp = own

    def _connect(self, timeout: float) -> socket.socket:
        if self._is_tcp:
            return socket.create_connection(self._tcp, timeout)
        connection = socket.socket(socket.AF_UNIX)
        connection.settimeout(timeout)
        try:
            connection.connect(self._socket)
        except OSError:
            connection.close()
            raise
        return connection

    def record_response(self) -> None:
        self._heard_at = time.monotonic()

    def silence(self) -> float:
        """Returns the seconds since the engine has responded to a check, or sent data to a client."""
        with contextlib.suppress(OSError):
            os.unlink(self._activity)
            self.record_response()
        return time.monotonic() - self._heard_at

    def check(self, path: str, timeout: float, judge: _Judge) -> str | None:
        """Sends a GET request. Returns the problem, if there is one.

        Raises `TimeoutError` if the engine is silent for `timeout` seconds, or too busy to accept the connection.
        """
        client = http.client.HTTPConnection("localhost")
        try:
            client.sock = self._connect(timeout)
            client.request("GET", urllib.parse.quote(path, safe=string.punctuation), headers={"connection": "close"})
            if _HTTP2_START.match(client.sock.recv(9, socket.MSG_PEEK)):
                return _ONLY_HTTP2
            with client.getresponse() as response:
                return judge(response.status, response.read(_MAX_HEALTH_BYTES))
        except (TimeoutError, BlockingIOError):
            raise TimeoutError from None
        except (OSError, http.client.HTTPException) as error:
            if _native.IS_PORTABLE and not self._is_tcp and isinstance(error, ConnectionRefusedError):
                raise TimeoutError from None  # macOS also refuses connections while too many of them wait
            return _NO_RESPONSE
        finally:
            client.close()


def _model_dir(placeholder: re.Match[str]) -> str:
    return os.environ.get(f"MOSEC_{placeholder[1].upper()}", placeholder[0])


def _watch_for_end(
    channel: Channel, process: subprocess.Popen[bytes], was_ready: Callable[[], bool]
) -> queue.SimpleQueue[str | None]:
    """Returns a queue that gets `None` if the node agent stops the engine, and the problem if the engine exits."""
    ends: queue.SimpleQueue[str | None] = queue.SimpleQueue()

    def wait_for_stop() -> None:
        channel.next_batch()  # engines get no batches, so this only returns when the engine has to stop
        ends.put(None)

    def wait_for_exit() -> None:
        return_code = process.wait()
        ends.put(reports.has_ended(return_code, was_ready()))

    for wait in (wait_for_stop, wait_for_exit):
        threading.Thread(target=wait, daemon=True).start()
    return ends


def _supervise(
    channel: Channel, process: subprocess.Popen[bytes], address: _Address, stage: StageSpec, name: str
) -> str | None:
    """Checks the engine until the node agent stops it. If the engine fails before that, returns the problem."""
    health, timeout = stage["engine"]["health"], stage["timeout"] / 1000
    start_timeout = stage["engine"]["start_timeout"] / 1000
    is_strict = bool(stage["engine"].get("rules", {}).get("strict_health"))
    rule = HealthRule(is_strict, stage["engine"].get("health_contains", ()))
    is_ready = threading.Event()
    ends = _watch_for_end(channel, process, is_ready.is_set)

    @functools.lru_cache(maxsize=1)  # no line is repeated
    def note(reason: str) -> None:
        internal_logger().info("%s not ready yet: %s", name, reason)

    def warn_of_silence() -> None:
        is_ready.wait()
        time.sleep(_SILENCE_WARNING)
        fix = f"if it hangs, it keeps its requests for the `timeout` of {timeout:g}s, so lower that"
        warning = f"was silent for {_SILENCE_WARNING:g}s after a request for {health}: {fix}"
        while True:
            while address.silence() < _SILENCE_WARNING:
                time.sleep(_HEALTH_INTERVAL)
            _status.warn(name, warning)
            while address.silence() >= _SILENCE_WARNING:
                time.sleep(_HEALTH_INTERVAL)
            _status.withdraw(warning)

    def check_health() -> None:
        problem = _wait_until_ready(address, health, timeout, start_timeout, rule.problem_at_start, note)
        if problem is None:
            is_ready.set()
            address.bypass_published_port()
            internal_logger().info("%s engine is ready", name)
            channel.report_engine_ready(address.text)
            problem = _wait_until_unhealthy(address, health, timeout, rule.problem_in_service)
        ends.put(problem)

    # The health check has its own thread, because the engine may respond late when it has to stop.
    for wait in (check_health, warn_of_silence):
        threading.Thread(target=wait, daemon=True).start()
    return ends.get()


def _wait_until_ready(
    address: _Address, health: str, timeout: float, start_timeout: float, judge: _Judge, note: Callable[[str], None]
) -> str | None:
    """Waits for the first check that passes. Returns the problem if there is none. `note` gets reasons for the wait."""
    began = time.monotonic()
    deadline, next_note = began + start_timeout, began + _FIRST_NOTE
    problem: str | None = _NO_RESPONSE
    # Podman holds a port with a socket that never responds, until its network is ready.
    patience = _PROBE_TIMEOUT if address.launch else timeout
    while (left := deadline - time.monotonic()) > 0:
        try:
            problem = address.check(health, min(left, timeout, patience), judge)
        except TimeoutError:
            patience *= 2
        if problem is None:
            return None
        if problem == _ONLY_HTTP2:
            return (
                "the engine offers only gRPC or HTTP/2, but engines need HTTP/1.1: pass {port} or {socket} to its "
                "option for HTTP, or serve the model with TensorMixin, which accepts gRPC"
            )
        if problem.startswith(FAILED_SETUP):
            return f"the engine cannot become ready: {health} {problem}"
        if (now := time.monotonic()) >= next_note:
            next_note = now + min(now - began, _MAX_NOTE_PAUSE)
            if problem != _NO_RESPONSE:
                note(f"{health} {problem}")
            elif (launch := address.launch) and (listeners := container.find_listeners(launch)):
                reason = container.explain_silence(launch, listeners)
                if container.is_only_on_loopback(launch, listeners):
                    return reason
                # Some servers open other ports while they load.
                note(reason)
        time.sleep(_START_INTERVAL)
    return f"the engine was not ready within {start_timeout:g}s: {health} {problem}"


def _wait_until_unhealthy(address: _Address, health: str, timeout: float, judge: _Judge) -> str:
    """Returns the problem when the engine has to be restarted."""
    errors = 0
    address.record_response()
    while errors < _MAX_ERRORS:
        time.sleep(min(_HEALTH_INTERVAL, timeout / _MAX_ERRORS))
        try:
            problem = address.check(health, timeout, judge)
        except TimeoutError:
            # The check may wait behind a long response, as with a sync worker of Gunicorn.
            if address.silence() > timeout:
                return f"restarting the engine: {health} {_NO_RESPONSE} for {timeout:g}s"
            continue
        address.record_response()
        errors = 0 if problem is None else errors + 1
    return f"restarting the engine: {health} {problem} {errors} times in a row"


def _stop(process: subprocess.Popen[bytes]) -> None:
    """Asks the main process of the engine to stop, and waits for a limited time."""
    process.terminate()
    with contextlib.suppress(subprocess.TimeoutExpired):
        process.wait(_STOP_TIMEOUT)
