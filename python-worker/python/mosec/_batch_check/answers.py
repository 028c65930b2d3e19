"""Turns the body of a response into a value that can be compared."""

import hashlib
import json
import math
import re
from dataclasses import dataclass
from typing import Any

from mosec._responses.complete import EVENT_STREAM
from mosec._responses.encoder import JSON_LINES, without_parameters

_LINE_BREAK = re.compile(r"\r\n|\r|\n")
#: The start of the text that stands for binary data.
BINARY = "binary data with the hash "


@dataclass
class Answer:
    """The response to one request."""

    #: The index of its sample.
    sample: int
    #: Consists of the types of JSON.
    value: Any = None
    #: Set instead of `value` if the request has failed.
    error: str | None = None


class StreamError(Exception):
    """A stream has an event with an error."""


def decode(content_type: str, body: bytes) -> Any:
    """Returns the value of a body, or the list of its parts if it is a stream. Raises `StreamError`."""
    mime = without_parameters(content_type)
    if mime.endswith("msgpack"):
        return _decode_msgpack(body)
    try:
        text = body.decode()
    except UnicodeDecodeError:
        return to_plain(body)
    if mime == EVENT_STREAM:
        return _decode_events(text)
    if mime in JSON_LINES:
        return [_decode_text(line) for line in text.split("\n") if line.strip()]
    return _decode_text(text)


def to_plain(value: Any) -> Any:
    """Replaces all that JSON lacks. Binary data and numbers that are not finite become texts."""
    if hasattr(value, "tolist"):  # an array or a tensor
        value = value.tolist()
    if isinstance(value, dict):
        return {str(key): to_plain(item) for key, item in value.items()}
    if isinstance(value, list | tuple):
        return [to_plain(item) for item in value]
    if isinstance(value, bytes | bytearray):
        return BINARY + hashlib.sha256(value).hexdigest()[:16]
    if isinstance(value, float) and not math.isfinite(value):
        return json.dumps(value)
    if value is None or isinstance(value, str | int | float):
        return value
    return repr(value)


def _decode_text(text: str) -> Any:
    try:
        return json.loads(text, parse_constant=str)
    except ValueError:
        return text


def _decode_events(text: str) -> list[Any]:
    parts = []
    name = ""
    data: list[str] = []
    for line in [*_LINE_BREAK.split(text), ""]:
        field, _, value = line.partition(":")
        value = value.removeprefix(" ")
        if field == "event":
            name = value
        elif field == "data":
            data.append(value)
        elif not line:
            if name == "error":
                raise StreamError("\n".join(data))
            if data and name != "ping":
                parts.append(_decode_text("\n".join(data)))
            name, data = "", []
    return parts


def _decode_msgpack(body: bytes) -> Any:
    """Uses one of the packages that the mixins for MessagePack need."""
    try:
        return to_plain(_unpack(body))
    except (ImportError, ValueError, TypeError):
        return to_plain(body)


def _unpack(body: bytes) -> Any:
    try:
        import msgpack
    except ImportError:
        import msgspec

        return msgspec.msgpack.decode(body)
    return msgpack.unpackb(body, strict_map_key=False)
