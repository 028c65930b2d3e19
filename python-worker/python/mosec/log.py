"""Logs to stderr: as text on a terminal or at level debug, otherwise as one JSON object per line."""

import json
import logging
import os
import re
import sys
import traceback
from collections.abc import Callable
from contextvars import ContextVar
from datetime import UTC, datetime
from typing import Any

from mosec import _old_names, args

#: Environment variable that is set in the workers of tests and of `--debug`. People read their logs.
READABLE = "MOSEC_INTERNAL_READABLE_LOGS"

_COLORS = {"DEBUG": "\x1b[34m", "INFO": "\x1b[32m", "WARNING": "\x1b[33m", "ERROR": "\x1b[31m", "CRITICAL": "\x1b[31m"}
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


def get_logger() -> logging.Logger:
    """Returns the logger for a service's own messages, at the level of `--log-level`."""
    # "moser" is the spelling in MOSEC. Users' logging settings refer to this name.
    return _logger("moser.user_log", "user", propagate=True)


def internal_logger() -> logging.Logger:
    """Returns the logger for messages of this package."""
    return _logger("mosec", "mosec", propagate=False)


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
    return ends_with_message and handler.stream in (sys.stdout, sys.stderr)


def _logger(name: str, prefix: str, propagate: bool) -> logging.Logger:
    logger = logging.getLogger(name)
    if not any(isinstance(handler.formatter, _Formatter) for handler in logger.handlers):
        level = args.log_level()
        handler = logging.StreamHandler()
        is_text = level == "debug" or _is_terminal() or READABLE in os.environ
        handler.setFormatter(_TextFormatter(prefix) if is_text else _JsonFormatter(prefix))
        logger.addHandler(handler)
        logger.setLevel(level.upper())
        logger.propagate = propagate
    return logger


def _is_terminal() -> bool:
    return sys.stderr is not None and sys.stderr.isatty()


class _Formatter(logging.Formatter):
    def __init__(self, prefix: str) -> None:
        super().__init__()
        self._prefix = prefix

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
        if READABLE not in os.environ or _is_terminal():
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
