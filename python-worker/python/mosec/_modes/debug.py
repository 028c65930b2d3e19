"""`--debug` in a terminal: runs one worker per stage without timeouts, and lets workers read from the terminal."""

import contextlib
import fcntl
import os
import termios
from collections.abc import Iterator
from typing import Any

from mosec import _native, log
from mosec._user_code import source

# Environment variable with the path of the terminal, in workers that get it.
_VARIABLE = "MOSEC_INTERNAL_DEBUGGER"
# Timeout in milliseconds: one week, because a specification needs a timeout.
_TIMEOUT = 7 * 24 * 60 * 60 * 1000
# Milliseconds that workers get to stop. A worker at a breakpoint never finishes its request.
_STOP_TIMEOUT = 3000


@contextlib.contextmanager
def session(config: dict[str, Any]) -> Iterator[dict[str, Any]]:
    """Provides a copy of the server's configuration for debugging. Restores the terminal's settings at the end."""
    log.internal_logger().warning(
        "--debug in a terminal: each stage has one worker, timeouts are off, and breakpoint() works; "
        "to get only the logs, use --log-level debug"
    )
    spec = config["spec"] | {"stages": [_adapt(stage) for stage in config["spec"]["stages"]], "timeout": _TIMEOUT}
    settings = termios.tcgetattr(0)
    try:
        yield config | {"spec": spec, "process": config["process"] | {"stop_timeout": _STOP_TIMEOUT}}
    finally:
        # A debugger that is killed at its prompt leaves the echo off. This fails if the terminal was closed.
        with contextlib.suppress(termios.error):
            if termios.tcgetattr(0) != settings:
                termios.tcsetattr(0, termios.TCSANOW, settings)


def is_on() -> bool:
    """Returns whether this process is a worker that gets the terminal."""
    return _VARIABLE in os.environ


def attach_terminal() -> None:
    """Makes the server's terminal the standard input of this worker."""
    terminal = os.open(os.environ[_VARIABLE], os.O_RDWR)
    # Workers have their own process group, and the kernel stops background groups that read from their controlling
    # terminal. After this call, it is an ordinary file for this process. Ctrl-C still goes only to the server.
    with open("/dev/tty", "rb", buffering=0) as controlling:
        fcntl.ioctl(controlling, termios.TIOCNOTTY)
    os.dup2(terminal, 0)
    os.close(terminal)


def _adapt(stage: dict[str, Any]) -> dict[str, Any]:
    stage = stage | {"replicas": 1, "env": stage["env"][:1], "timeout": _TIMEOUT}
    # On macOS, /dev/tty stops working for a process that has given up its controlling terminal.
    terminal = os.ttyname(0) if _native.IS_PORTABLE else "/dev/tty"
    return stage if "engine" in stage else source.add_variables(stage, {_VARIABLE: terminal, log.READABLE: "1"})
