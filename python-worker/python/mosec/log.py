"""Logs to stderr: as text on a terminal or at level debug, otherwise as one JSON object per line."""

import contextlib
import functools
import json
import logging
import os
import re
import sys
import traceback
from collections.abc import Callable
from contextvars import ContextVar
from datetime import UTC, datetime
from typing import Any, TextIO

from mosec import _old_names, _streams, args

#: Environment variable that is set in the workers of tests and of `--debug`. People read their logs.
READABLE = "MOSEC_INTERNAL_READABLE_LOGS"

_COLORS = {"DEBUG": "\x1b[34m", "INFO": "\x1b[32m", "WARNING": "\x1b[33m", "ERROR": "\x1b[31m", "CRITICAL": "\x1b[31m"}
# Programs rename levels, for example to add colors.
_LEVEL_NAMES = {getattr(logging, name): name for name in _COLORS}
_RESET = "\x1b[0m"
# Characters that control a terminal or the direction of text, except tabs and line feeds.
_CONTROLS = re.compile(r"[\x00-\x08\x0b-\x1f\x7f-\x9f\u2028-\u202e\u2066-\u2069]")
# Packages that call user code.
_CALLERS = re.compile(r"asyncio|mosec(\._\w+)?")

#: Maximum number of request ids in a line of user code. If each item of a batch writes a line, the size of the log
#: would otherwise grow with the square of the batch size.
MAX_IDS = 32
#: Returns the ids of the requests for which code runs, separated by commas. It is a function, so that requests without
#: log lines do not need their ids.
current_request_ids: ContextVar[Callable[[], str]] = ContextVar("current_request_ids", default=str)
#: The arguments of the service, if this process is a worker. Libraries overwrite `sys.argv`.
worker_arguments: list[str] | None = None


def get_logger() -> logging.Logger:
    """Returns the logger for a service's own messages, at the level of `--log-level`."""
    # "moser" is the spelling in MOSEC. Users' logging settings refer to this name.
    logger = logging.getLogger("moser.user_log")
    if not any(isinstance(handler.formatter, _Formatter) for handler in logger.handlers):
        _configure(logger, logging.StreamHandler(), "user")
        logger.propagate = True
    return logger


@functools.cache
def internal_logger() -> logging.Logger:
    """Returns the logger for messages of this package. Handlers and filters of the logger `mosec` also get them."""
    logger, registered = _InternalLogger("mosec"), logging.getLogger("mosec")
    logger.parent, logger.filters, registered.propagate = registered, registered.filters, False
    _configure(logger, _InternalHandler(), "mosec")
    return logger


def format_traceback(error: BaseException) -> str:
    """Returns the whole traceback, even if a library has set `sys.tracebacklimit`."""
    return "".join(traceback.format_exception(error, limit=sys.maxsize))


def as_plain_text(text: str) -> str:
    """Escapes control characters and indents further lines, so that a client's text cannot pose as a log entry."""
    return _escape(text).replace("\n", "\n  ")


def plain_traceback(text: str, error: BaseException | None) -> str:
    """Applies `as_plain_text` to the messages in the traceback of an error. The other lines keep their format."""
    seen = set()
    while error is not None and id(error) not in seen:
        seen.add(id(error))
        message = "".join(traceback.format_exception_only(error)).rstrip()
        text = text.replace(message, as_plain_text(message))
        error = error.__cause__ or error.__context__
    return _escape(text)


def _escape(text: str) -> str:
    return _CONTROLS.sub(lambda match: ascii(match[0])[1:-1], text)


def add_request_ids_to_other_loggers() -> None:
    """Adds request ids to the lines of handlers that user code or libraries create, now or later."""
    logging.StreamHandler.format = _format_with_request_ids  # type: ignore[assignment]
    # A forked process must not use the channel of its parent.
    os.register_at_fork(after_in_child=lambda: current_request_ids.set(str))


def _format_with_request_ids(handler: "logging.StreamHandler[Any]", record: logging.LogRecord) -> str:
    ids = current_request_ids.get()()
    # The id is not set when the record is created, because `logging` would then reject it in `extra`.
    has_ids = bool(ids) and vars(record).setdefault("request_id", ids) == ids
    text = logging.Handler.format(handler, record)
    if handler is logging.lastResort:  # other handlers belong to the user, and may write colors
        text = plain_traceback(text, record.exc_info[1] if record.exc_info else None)
    if not has_ids or not _writes_plain_text(handler) or text.startswith("{") or ids in text:
        return text
    first, line_end, rest = text.partition("\n")
    return f"{first} request_id={ids}{line_end}{rest}"


def _writes_plain_text(handler: "logging.StreamHandler[Any]") -> bool:
    """Returns whether a handler writes worker logs whose lines end with the message. Programs may parse others."""
    formatter = handler.formatter
    ends_with_message = formatter is None or (
        type(formatter) is logging.Formatter and (formatter._fmt or "").endswith(("%(message)s", "{message}"))
    )
    return ends_with_message and getattr(handler, "stream", None) in (sys.stdout, sys.stderr)


class _InternalLogger(logging.Logger):
    """A logger that is not registered, so that `dictConfig` and loops over all loggers do not turn it off."""

    def isEnabledFor(self, level: int) -> bool:
        return level >= self.level  # ignores `logging.disable`

    def makeRecord(self, *values: Any) -> logging.LogRecord:
        *fields, extra, stack = values
        fields.append(stack)
        try:
            record = logging.getLogRecordFactory()(*fields)
        except Exception:  # the program's factory may work only in its own code
            record = logging.LogRecord(*fields)
        # `logging` would raise an error if the factory also sets `request_id`.
        vars(record).update(extra or {}, levelname=_LEVEL_NAMES.get(record.levelno, record.levelname))
        return record


class _InternalHandler(logging.Handler):
    @property
    def stream(self) -> TextIO:
        return _streams.stderr()

    def emit(self, record: logging.LogRecord) -> None:
        try:
            print(f"{self.format(record)}\n", end="", file=self.stream, flush=hasattr(self.stream, "flush"))
        except Exception:
            with contextlib.suppress(Exception):  # this writes to the program's `sys.stderr`
                self.handleError(record)


def _configure(logger: logging.Logger, handler: "logging.StreamHandler[Any] | _InternalHandler", prefix: str) -> None:
    level, is_terminal = args.log_level(worker_arguments), _streams.is_terminal(handler.stream)
    is_text = level == "debug" or is_terminal or READABLE in os.environ
    handler.setFormatter((_TextFormatter if is_text else _JsonFormatter)(prefix, is_terminal))
    logger.addHandler(handler)
    logger.setLevel(level.upper())


class _Formatter(logging.Formatter):
    def __init__(self, prefix: str, is_terminal: bool = False) -> None:
        super().__init__()
        self._prefix = prefix
        self._is_terminal = is_terminal

    def formatException(self, exc_info: Any) -> str:
        return "".join(traceback.format_exception(*exc_info, limit=sys.maxsize)).removesuffix("\n")

    def _timestamp(self, record: logging.LogRecord) -> str:
        return datetime.fromtimestamp(record.created, UTC).strftime("%Y-%m-%dT%H:%M:%S.%fZ")

    def _request_id(self, record: logging.LogRecord) -> str:
        """Returns the ids of the requests that the message is about: those in `extra`, or the current ones."""
        return str(getattr(record, "request_id", None) or current_request_ids.get()())


class _JsonFormatter(_Formatter):
    def format(self, record: logging.LogRecord) -> str:
        fields = {"message": record.getMessage()}
        if request_id := self._request_id(record):
            fields["request_id"] = request_id
        if record.exc_info:
            fields["exc_info"] = self.formatException(record.exc_info)
        if record.stack_info:
            fields["stack_info"] = self.formatStack(record.stack_info)
        line = {
            "timestamp": self._timestamp(record),
            "level": record.levelname,
            "fields": fields,
            "target": f"{self._prefix}::{record.filename}:{record.funcName}",
        }
        return json.dumps(line)


class _TextFormatter(_Formatter):
    def formatException(self, exc_info: Any) -> str:
        """For readable logs, starts the traceback at the user's code."""
        kind, error, frames = exc_info
        if READABLE in os.environ:
            while frames and _CALLERS.fullmatch(str(frames.tb_frame.f_globals.get("__package__"))):
                frames = frames.tb_next
        return plain_traceback(super().formatException((kind, error, frames or exc_info[2])), error)

    def format(self, record: logging.LogRecord) -> str:
        level = record.levelname
        if READABLE not in os.environ or self._is_terminal:
            level = f"{_COLORS.get(level, '')}{level}{_RESET}"
        location = f"{self._prefix}::{record.filename}:{record.lineno} [{record.process}]"
        line = f"{self._timestamp(record)}  {level} {location}: {as_plain_text(record.getMessage())}"
        if request_id := self._request_id(record):
            line = f"{line} request_id={request_id}"
        if record.exc_info:
            line = f"{line}\n{self.formatException(record.exc_info)}"
        if record.stack_info:
            line = f"{line}\n{self.formatStack(record.stack_info)}"
        return line


_old_names.add_to(__name__)
