"""Installs the signal handlers of a worker, and keeps them out of its child processes."""

import os
import signal
from typing import Any

# Supervisors such as systemd also send these signals to the workers. They have no effect, because the node agent stops
# workers after their last response.
_STOP_SIGNALS = (signal.SIGTERM, signal.SIGINT)


def install_signal_handlers(on_alarm: Any) -> None:
    """`on_alarm`: called when `forward` exceeds its time limit."""
    for number in _STOP_SIGNALS:
        # Programs that user code starts would inherit SIG_IGN, but they do not inherit a handler.
        signal.signal(number, lambda _number, _frame: None)
        signal.siginterrupt(number, False)
    signal.signal(signal.SIGALRM, on_alarm)
    # Processes that user code forks must react to signals again. Signals are blocked during the fork, so none is lost
    # before the child restores the default handlers.
    os.register_at_fork(
        before=_block_signals, after_in_parent=_unblock_signals, after_in_child=_restore_default_signal_handlers
    )


def _block_signals() -> None:
    signal.pthread_sigmask(signal.SIG_BLOCK, _STOP_SIGNALS)


def _unblock_signals() -> None:
    signal.pthread_sigmask(signal.SIG_UNBLOCK, _STOP_SIGNALS)


def _restore_default_signal_handlers() -> None:
    for number in (*_STOP_SIGNALS, signal.SIGALRM):
        signal.signal(number, signal.SIG_DFL)
    _unblock_signals()
