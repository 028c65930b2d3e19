"""The template's end of its connection to the node agent. Each message is one line of JSON.

The agent sends the configuration of a worker, and gets `ready`, `refused` or `failed`. Each further message asks for a
fork, and carries its descriptors. The template responds with `forked`, and later reports `ended`.
"""

import contextlib
import ctypes
import fcntl
import json
import os
import signal
import socket
import sys

# gevent replaces these functions in their modules.
from os import close, fork, waitpid
from select import select
from signal import signal as set_handler
from typing import Any, NoReturn

from mosec import _streams
from mosec._preload.checks import descriptors

# The control socket, two pipes for output, and the socket for calls.
_MAX_DESCRIPTORS = 4
_READ_BYTES = 1 << 16
# A message has at most 1 MiB, and JSON needs up to 12 bytes for a character.
_MAX_CHARACTERS = 80_000


class ForkServer:
    def __init__(self) -> None:
        """Takes the connection from standard input."""
        self._socket = socket.socket(fileno=os.dup(0))
        with open(os.devnull) as null:
            os.dup2(null.fileno(), 0)
        self._signals, self._signal_writer = os.pipe()
        os.set_blocking(self._signals, False)
        os.set_blocking(self._signal_writer, False)
        self._outputs = {"stdout": os.fstat(1), "stderr": os.fstat(2)}

    def receive_spec(self) -> dict[str, Any]:
        """Returns the configuration. From now on, the process group ends if the agent does."""
        if sys.platform != "linux":
            raise NotImplementedError("preload needs Linux")
        spec, _ = self._receive()
        # A thread that watches the socket would make forks unsafe. The agent sends nothing until it has a response.
        fcntl.fcntl(self._socket, fcntl.F_SETOWN, -os.getpid())
        fcntl.fcntl(self._socket, fcntl.F_SETSIG, signal.SIGKILL)
        fcntl.fcntl(self._socket, fcntl.F_SETFL, os.O_ASYNC)
        if select([self._socket], [], [], 0)[0]:
            _exit()
        return spec

    def end(self, **message: str) -> NoReturn:
        """Reports why this process cannot fork workers, and waits until the agent ends it."""
        self._finish_loading(**{name: text[-_MAX_CHARACTERS:] for name, text in message.items()})
        self._receive()
        _exit()

    def serve(self, directories: list[str]) -> int | None:
        """Forks a worker for each request. Returns only in the workers, with their descriptor for calls."""
        handler = set_handler(signal.SIGCHLD, lambda *_: None)
        wakeup = signal.set_wakeup_fd(self._signal_writer, warn_on_full_buffer=False)
        mask = signal.pthread_sigmask(signal.SIG_UNBLOCK, [signal.SIGCHLD])
        self._finish_loading(type="ready", directories=directories)
        variables, received = self._fork_workers()
        signal.pthread_sigmask(signal.SIG_SETMASK, mask)
        signal.set_wakeup_fd(wakeup)
        set_handler(signal.SIGCHLD, handler or signal.SIG_DFL)
        for name, value in variables.items():
            if value is None:
                os.environ.pop(name, None)
            else:
                os.environ[name] = value
        calls = received.pop("calls", None)
        self._replace_descriptors(received)
        return calls

    def _finish_loading(self, **message: object) -> None:
        # Each fork would write buffered output again.
        _streams.flush()
        ctypes.CDLL(None).fflush(None)
        fcntl.fcntl(self._socket, fcntl.F_SETFL, 0)
        self._send(**message)

    def _fork_workers(self) -> tuple[dict[str, str | None], dict[str, int]]:
        """Returns only in a fork, with its variables and descriptors."""
        while True:
            if self._signals in select([self._socket.fileno(), self._signals], [], [])[0]:
                os.read(self._signals, _READ_BYTES)
                self._report_ended_workers()
                continue
            request, received = self._receive()
            pid = fork()
            # Both processes do this, because either may run first.
            with contextlib.suppress(ProcessLookupError):
                os.setpgid(pid, pid)
            if pid == 0:
                return request["env"], dict(zip(request["fds"], received, strict=True))
            for descriptor in received:
                close(descriptor)
            self._send(type="forked", pid=pid)

    def _report_ended_workers(self) -> None:
        with contextlib.suppress(ChildProcessError):
            while (ended := waitpid(-1, os.WNOHANG))[0]:
                self._send(type="ended", pid=ended[0], status=ended[1])

    def _replace_descriptors(self, received: dict[str, int]) -> None:
        """Gives a fork its own standard streams, also in the copies that loggers have made."""
        os.dup2(received["control"], 0)
        for descriptor in descriptors():
            for name, old in self._outputs.items():
                if name in received and os.path.samestat(os.fstat(descriptor), old):
                    os.dup2(received[name], descriptor, os.get_inheritable(descriptor))
        for descriptor in (self._socket.detach(), self._signals, self._signal_writer, *received.values()):
            close(descriptor)

    def _receive(self) -> tuple[dict[str, Any], list[int]]:
        line, received = b"", []
        while not line.endswith(b"\n"):
            try:
                data, new, _, _ = socket.recv_fds(self._socket, _READ_BYTES, _MAX_DESCRIPTORS)
            except ConnectionError:
                _exit()
            if not data:
                _exit()
            line += data
            received += new
        return json.loads(line), received

    def _send(self, **message: object) -> None:
        try:
            self._socket.sendall(f"{json.dumps(message)}\n".encode(), socket.MSG_NOSIGNAL)
        except ConnectionError:
            _exit()


def _exit() -> NoReturn:
    """Ends the process group of the template. Workers have their own groups."""
    with contextlib.suppress(ProcessLookupError):
        os.killpg(os.getpid(), signal.SIGKILL)
    os._exit(1)
