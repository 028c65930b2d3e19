"""Encodes results as JSON, and warns about numbers that JSON does not have."""

import json
import math
import os
from typing import Any

from mosec._hints.results import warn_about_path
from mosec._native import encode_json, indent_json
from mosec._results import models, plain
from mosec.log import internal_logger

# `json.dumps` would create an encoder on each call.
_encode_any = json.JSONEncoder(separators=(",", ":"), default=plain.simplify).encode
_encode_finite = json.JSONEncoder(separators=(",", ":"), default=plain.simplify, allow_nan=False).encode

_has_warned = False


def encode_indented(value: Any) -> bytes:
    """Returns JSON with an indent of two, for a value that `encode_json` does not support."""
    if isinstance(value, os.PathLike):
        warn_about_path()
    try:
        if (encoded := models.encode_model(value, plain.simplify)) is not None:
            return indent_json(encoded)
    except Exception:
        plain.convert(value)  # raises an error with the place
        raise
    try:
        value = plain.convert(value)
    except RecursionError:  # the module `json` supports deeper values, and recognizes cycles
        return indent_json(_encode_any(value).encode())
    return encode_json(value, warn_about_non_finite) or indent_json(encode_compact(value).encode())


def encode_compact(value: Any) -> str:
    """Returns JSON without blanks."""
    try:
        return _encode_finite(value)
    except (TypeError, ValueError) as error:  # a key of another type, a value that is not supported, or NaN
        try:
            value = plain.convert(value)
        except RecursionError:
            raise error from None
    warn_about_non_finite(value)
    return _encode_any(value)


def warn_about_non_finite(value: Any) -> None:
    """Logs the place of NaN or infinity in a value of built-in types, once in each process."""
    global _has_warned
    if not _has_warned and (found := _find_non_finite(value)):
        _has_warned = True
        number, path = found
        internal_logger().warning(
            "a result has %s at `%s`, which most JSON parsers reject: replace it with None (logged only once)",
            json.dumps(number),
            plain.describe_place(path),
        )


def _find_non_finite(value: Any) -> tuple[float, list[Any]] | None:
    if isinstance(value, float):
        return None if math.isfinite(value) else (value, [])
    if isinstance(value, (dict, list, tuple)):
        for step, item in value.items() if isinstance(value, dict) else enumerate(value):
            if found := _find_non_finite(item):
                return found[0], [step, *found[1]]
    return None
