"""Keeps the messages of this package independent of standard streams, which programs replace, redirect and close."""

import contextlib
import io
import os
import sys
from typing import Any, TextIO

_kept: TextIO | None = None


def keep_stderr() -> None:
    """Makes `stderr` return a copy of the current standard error. Call this before user code runs."""
    global _kept
    _kept = _open(os.open(os.devnull, os.O_WRONLY) if sys.stderr is None else os.dup(2))


def stderr() -> TextIO:
    """Returns the stream for our messages. Without `keep_stderr`, prefers the program's, which a notebook shows."""
    if _kept is not None:
        return _kept
    with contextlib.suppress(ValueError):  # the stream is detached
        if sys.stderr is not None and not getattr(sys.stderr, "closed", False):
            return sys.stderr
    with contextlib.suppress(OSError):
        if sys.__stderr__ is not None:  # otherwise, the number may belong to another file
            return _open(2)
    return io.StringIO()


def is_terminal(stream: Any) -> bool:
    try:
        return bool(stream.isatty())
    except Exception:  # a replacement needs only `write`
        return False


def flush() -> None:
    for stream in (sys.stdout, sys.stderr):
        with contextlib.suppress(Exception):
            stream.flush()


def flush_after_each_line() -> None:
    """Python buffers output to a pipe, and a killed process loses its buffer."""
    for stream in (sys.stdout, sys.stderr):
        if isinstance(stream, io.TextIOWrapper):
            with contextlib.suppress(OSError, ValueError):
                stream.reconfigure(line_buffering=True)


def _open(descriptor: int) -> TextIO:
    return open(descriptor, "w", buffering=1, encoding="utf-8", errors="backslashreplace", closefd=False)
