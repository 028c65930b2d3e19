"""Limits the time for which user code occupies the main thread of a worker with connections.

The node agent cannot do this as it does for batches, because it does not see the progress of such a worker.
"""

import faulthandler
import math
import os
import signal
import threading
import time
from collections.abc import Callable
from typing import Any

from mosec import _streams
from mosec._native import Channel
from mosec._process.ending import exit_if_forked
from mosec._process.signals import reclaim_signals
from mosec.errors import MosecTimeoutError

_CHECK_INTERVAL = 1.0


class TimeLimit:
    """Interrupts the main thread after `timeout` seconds. If that has no effect for `grace`, restarts the process."""

    def __init__(self, channel: Channel, timeout: float, grace: float) -> None:
        self.timeout = timeout
        self._channel = channel
        self._grace = grace
        self._deadline = math.inf

    def start(self) -> float:
        """Starts the timer from zero. Returns the deadline."""
        exit_if_forked()
        reclaim_signals()
        self._deadline = time.monotonic() + self.timeout
        self._channel.forward_started()
        return self._deadline

    def stop(self) -> None:
        self._deadline = math.inf
        exit_if_forked()
        self._channel.forward_ended()

    def error(self) -> MosecTimeoutError:
        return MosecTimeoutError(f"forward timeout after {self.timeout:g}s")

    def on_alarm(self, _signum: int, _frame: Any) -> bool:
        """Raises an error in the running code. For late and unrelated alarms, returns whether the timer runs."""
        if time.monotonic() >= self._deadline:
            raise self.error()
        return self._deadline < math.inf

    def watch(self, on_hang: Callable[[], None]) -> None:
        """Starts a thread that restarts the process if the main thread hangs. It calls `on_hang` before that."""
        # A forked process would wait at its exit for the thread of `faulthandler`, which it does not have.
        os.register_at_fork(before=faulthandler.cancel_dump_traceback_later)
        threading.Thread(target=self._watch, args=(on_hang,), daemon=True).start()

    def restart_process(self, reason: str) -> None:
        """Ends this process. The node agent logs the reason and starts another one."""
        try:
            self._channel.report_failed_start(reason)
        finally:
            # An exit code would count as a crash, for which the agent suspects the waiting requests.
            os.kill(os.getpid(), signal.SIGKILL)

    def _watch(self, on_hang: Callable[[], None]) -> None:
        file = _streams.stderr()
        while time.monotonic() < self._deadline + self._grace:
            # Native code that holds the interpreter lock also stops this thread. `faulthandler` needs no lock.
            faulthandler.dump_traceback_later(self.timeout + self._grace + _CHECK_INTERVAL, file=file, exit=True)
            time.sleep(_CHECK_INTERVAL)
        faulthandler.dump_traceback(file)
        on_hang()
        self.restart_process(
            f"a call did not return, with a timeout of {self.timeout:g}s and a grace of {self._grace:g}s"
        )
