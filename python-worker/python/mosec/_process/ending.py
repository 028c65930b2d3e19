"""Makes sure that a worker process exits after its main thread has ended.

Python waits for other threads and for child processes without a limit. Meanwhile, the node agent would take the process
for a working one.
"""

import atexit
import contextlib
import multiprocessing
import os
import signal
import sys
import threading
import time
from collections.abc import Callable
from typing import NoReturn

from mosec import _streams
from mosec.log import as_plain_text, format_traceback, internal_logger, plain_traceback

# Seconds for which threads and child processes may continue after a failure. Requests wait for a new worker meanwhile.
_FAILURE_GRACE = 1
# The same after a regular stop. The node agent kills the process after 5 s.
_STOP_GRACE = 4
# Further seconds for `atexit` functions.
_CLEAN_UP_LIMIT = 4

# Id of the worker process until it begins to end. Processes that user code forks have no limits.
_worker_pid: int | None = None
_is_forked = False


def run_and_exit(main: Callable[[], int]) -> NoReturn:
    """Calls the main function of a worker, and exits with its status or exception."""
    global _worker_pid
    _worker_pid = os.getpid()
    os.register_at_fork(after_in_child=_mark_as_forked)
    try:
        status = main()
    except BaseException as error:
        status = _report(error)
        begin(status, has_failed=True)
    else:
        begin(status, has_failed=status != 0)
    sys.exit(status)


def adopt_fork() -> None:
    """Makes this fork of a template a worker process."""
    global _worker_pid, _is_forked
    _worker_pid, _is_forked = os.getpid(), False


def begin(status: int, has_failed: bool) -> None:
    """Limits the remaining time of this process. Only the first call has an effect."""
    global _worker_pid
    if _worker_pid != os.getpid():
        return
    _worker_pid = None
    grace = _FAILURE_GRACE if has_failed else _STOP_GRACE
    # The kernel ends the process even if native code holds the interpreter lock, or if no thread can be started.
    signal.signal(signal.SIGALRM, signal.SIG_DFL)
    signal.alarm(grace + _CLEAN_UP_LIMIT + 1)
    steps = ((grace * 0.75, _terminate_children), (grace, _stop_waiting), (grace + _CLEAN_UP_LIMIT, _exit))
    for seconds, action in steps:
        threading.Thread(target=_call_after, args=(seconds, action, status), name="mosec-exit", daemon=True).start()


def exit_if_forked() -> None:
    """Hot path. Ends a forked process that has left user code, because it would take the requests of its parent."""
    if _is_forked:
        error = sys.exception()
        if not isinstance(error, SystemExit):
            _exit(0 if error is None else _report(error))


def _mark_as_forked() -> None:
    global _is_forked
    _is_forked = True


def _report(error: BaseException) -> int:
    """Prints an exception that ends the program, and returns the exit status, as Python does."""
    if not isinstance(error, SystemExit):
        text = plain_traceback(format_traceback(error).rstrip(), error)
    elif error.code is None or isinstance(error.code, int):
        return error.code or 0
    else:
        text = as_plain_text(str(error.code))
    with contextlib.suppress(OSError):
        print(text, file=_streams.stderr())
    return 1


def _call_after(seconds: float, action: Callable[[int], None], status: int) -> None:
    time.sleep(seconds)
    action(status)


def _terminate_children(_status: int) -> None:
    """Sends SIGTERM to the child processes for which Python waits, so that they can clean up before they are killed."""
    for child in multiprocessing.active_children():
        child.terminate()


def _stop_waiting(status: int) -> None:
    """Kills child processes. If the main thread still waits for other threads, does its remaining work and exits."""
    for child in multiprocessing.active_children():
        child.kill()
    names = [thread.name for thread in threading.enumerate() if not thread.daemon and thread != threading.main_thread()]
    if names:
        internal_logger().warning(
            "the worker exits although these threads still run: %s; stop them in `close`, or set daemon=True",
            ", ".join(names),
        )
        atexit._run_exitfuncs()
        _exit(status)


def _exit(status: int) -> NoReturn:
    _streams.flush()
    os._exit(status & 0xFF)
