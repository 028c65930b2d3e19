"""Installs the signal handlers of a worker, shares SIGALRM with user code, and keeps them out of child processes."""

import os
import signal
import threading
from _signal import getsignal  # type: ignore[import-not-found]  # the public wrapper takes microseconds
from collections.abc import Callable
from typing import Any

# Supervisors such as systemd also send these signals to the workers. They have no effect, because the node agent stops
# workers after their last response.
_STOP_SIGNALS = (signal.SIGTERM, signal.SIGINT)


class _Alarm:
    """Handles SIGALRM. Passes it on to the handler of user code unless a call has exceeded its time limit."""

    def __init__(self, on_alarm: Callable[[int, Any], bool]) -> None:
        self.replaced: Any = None
        self._on_alarm = on_alarm

    def __call__(self, number: int, frame: Any) -> None:
        is_in_call = self._on_alarm(number, frame)
        replaced, self.replaced = self.replaced, None  # it may call the previous handler, which is this one
        try:
            if callable(replaced):
                replaced(number, frame)
        except Exception:
            if is_in_call:  # otherwise, a forgotten timer would end the worker
                raise
        finally:
            self.replaced = replaced


_alarm: _Alarm | None = None
# `mask`: the blocked signals of a thread before it forks.
_before_fork = threading.local()


def install_signal_handlers(on_alarm: Callable[[int, Any], bool]) -> None:
    """`on_alarm`: raises an error if a call has exceeded its time limit. Otherwise, returns whether a call runs."""
    global _alarm
    for number in _STOP_SIGNALS:
        # Programs that user code starts would inherit SIG_IGN, but they do not inherit a handler.
        signal.signal(number, _ignore)
        signal.siginterrupt(number, False)
    _alarm = _Alarm(on_alarm)
    reclaim_signals()
    signal.pthread_sigmask(signal.SIG_UNBLOCK, [signal.SIGALRM])
    # Processes that user code forks must react to signals again. Signals are blocked during the fork, so none is lost
    # before the child restores the default handlers.
    os.register_at_fork(before=_block_signals, after_in_parent=_restore_mask, after_in_child=_remove_handlers)


def reclaim_signals() -> None:
    """Hot path. Undoes changes of user code after which a timeout or a closed connection would end the process."""
    if _alarm is not None:
        if getsignal(signal.SIGALRM) is not _alarm:
            _alarm.replaced = signal.signal(signal.SIGALRM, _alarm)
        survive_closed_connections()


def survive_closed_connections() -> None:
    """Some programs restore the default of SIGPIPE. A client that disconnects would then end the process."""
    if getsignal(signal.SIGPIPE) == signal.SIG_DFL:
        signal.signal(signal.SIGPIPE, _ignore)


def _ignore(_number: int, _frame: Any) -> None:
    pass


def _block_signals() -> None:
    _before_fork.mask = signal.pthread_sigmask(signal.SIG_BLOCK, _STOP_SIGNALS)


def _restore_mask() -> None:
    signal.pthread_sigmask(signal.SIG_SETMASK, _before_fork.mask)


def _remove_handlers() -> None:
    """Keeps the handlers that user code has installed."""
    for number in (*_STOP_SIGNALS, signal.SIGPIPE):
        if getsignal(number) is _ignore:
            signal.signal(number, signal.SIG_DFL)
    if isinstance(alarm := getsignal(signal.SIGALRM), _Alarm):
        signal.signal(signal.SIGALRM, alarm.replaced or signal.SIG_DFL)
    _restore_mask()
