"""Reads options from environment variables and validates their values."""

import argparse
import os
import warnings
from collections.abc import Callable
from typing import Any

from mosec import _native, _old_names

LOG_LEVELS = ("debug", "info", "warning", "error")


def positive(text: str) -> int:
    return _at_least(1, _integer(text, _native.parse_number))


def duration(text: str) -> int:
    """Converts a time such as `10s` to milliseconds. The command-line programs use the same format."""
    return round(_native.parse_time(text) * 1000)


def rounded_duration(text: str) -> int:
    """Same as `duration`, but rounds parts of a millisecond instead of rejecting them."""
    return round(_native.parse_time(text, whole=False) * 1000)


def milliseconds(text: str) -> int:
    """Same as `duration`, but also accepts a number of milliseconds."""
    try:
        value = _integer(text, _native.parse_number)
    except ValueError:
        return duration(text)
    return _at_least(0, value)


def time_limit(text: str) -> int:
    return _at_least(1, milliseconds(text))


def size(text: str) -> int:
    return _at_least(1, _integer(text, _native.parse_size))


def port(text: str) -> int:
    value = _integer(text, _native.parse_number)
    if not 0 <= value <= 65535:
        raise ValueError("expected a port number, 0 to 65535")
    return value


def log_level(text: str) -> str:
    # The command-line programs also accept this name.
    return "warning" if text.strip().lower() == "warn" else _native.parse_choice(text, LOG_LEVELS)


def _integer(text: str, parse: Callable[[str], int]) -> int:
    """Returns the value of a plain number, as MOSEC reads it. Uses `parse` for other texts."""
    try:
        return int(text)
    except ValueError:
        return parse(text)


def _at_least(minimum: int, value: int) -> int:
    if value < minimum:
        raise ValueError("expected a number above zero" if minimum else "expected zero or a positive number")
    return value


#: Options that can also be set as environment variables, with the function that converts each value.
CONVERTERS: dict[str, Callable[[str], Any]] = {
    "path": str,
    "capacity": positive,
    "timeout": time_limit,
    "forward_grace": rounded_duration,
    "address": str,
    "port": port,
    "namespace": str,
    "debug": _native.parse_bool,
    "log_level": log_level,
    "dry_run": _native.parse_bool,
    "compression": _native.parse_bool,
    "max_request_size": size,
}


def get_env_namespace(prefix: str = "MOSEC_") -> argparse.Namespace:
    """Returns the options that are set as environment variables, such as `port` for `MOSEC_PORT`.

    Ignores empty values. Warns about invalid values and ignores them, too.
    """
    namespace = argparse.Namespace()
    for name, convert in CONVERTERS.items():
        variable = f"{prefix}{name.upper()}"
        text = os.environ.get(variable)
        if not text:
            continue
        try:
            setattr(namespace, name, convert(text))
        except ValueError as error:
            warnings.warn(f"{variable}={text!r} is ignored: {error}", RuntimeWarning, stacklevel=2)
    return namespace


_old_names.add_to(__name__)
