"""Checks and encodes complete responses, and packs them as the payloads of workers that get batches."""

import functools
import re
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any

from mosec._results.plain import BINARY
from mosec._results.to_json import encode_compact
from mosec.errors import EncodingError, HTTPError
from mosec.response import Response
from mosec.worker import WebSocketWorker, Worker, sends_parts

EVENT_STREAM = "text/event-stream"
# `WEBSOCKET_MIME` of crates/types/src/spec/websockets.rs.
WEBSOCKET = "application/vnd.mosec.websocket"
JSON = "application/json"
TEXT = "text/plain; charset=utf-8"
STATUSES_WITHOUT_BODY = (204, 304)
_HEADER_NAME = re.compile(r"[-!#$%&'*+.^_`|~0-9A-Za-z]+")
_HEADER_VALUE = re.compile(r"[\t\x20-\x7e\x80-\xff]*")
# Headers that `Response` cannot set, because they describe how the body is sent.
_FRAMING = ("connection", "content-length", "transfer-encoding")

# Names in lower case, and values. A name may occur several times.
Headers = Sequence[tuple[str, str]]


@dataclass(slots=True)
class Returned:
    """A result as the only part of a response. Its encoding depends on whether a client or a caller gets it."""

    value: Any


class GeneratorResult(Response):
    """The value that a generator returns without any part. A client gets it as the body, and a caller as a part."""


def pack(worker: Worker, response: Response) -> list[bytes]:
    """Returns the pieces of the payload with which a worker that gets batches sends a `Response`."""
    check_status(response)
    headers = checked_headers(response.headers)
    if response.body is None or response.status in STATUSES_WITHOUT_BODY:
        return [pack_head(response.status, headers)]
    body, mime = encode_body(worker, response.body)
    return [pack_head(response.status, with_defaults(headers, {"content-type": mime})), body]


def pack_error(error: HTTPError) -> bytes:
    """Returns the payload for an error."""
    text, mime = (error.detail, TEXT) if isinstance(error.detail, str) else (json_text(error.detail), JSON)
    headers = with_defaults(checked_headers(error.headers), {"content-type": mime})
    return pack_head(error.status, headers) + text.encode("utf-8", "replace")


def pack_head(status: int, headers: Headers) -> bytes:
    """Returns the start of a payload with the code `RESPONSE`, which gateway/src/http/worker_response.rs reads."""
    lines = "".join(f"{name}:{value}\n" for name, value in headers)
    return f"{status:d}\n{lines}\n".encode("latin-1")


def unpack(payload: bytes) -> tuple[int, Headers, bytes]:
    """Returns the status, the headers and the body of a payload with the code `RESPONSE`."""
    head, _, body = payload.partition(b"\n\n")
    status, _, lines = head.partition(b"\n")
    return int(status), parse_lines(lines), body


def parse_lines(lines: bytes) -> Headers:
    """Parses headers in the form `name:value`."""
    return [line.partition(":")[::2] for line in lines.decode("latin-1").split("\n") if line]


def to_response(worker: Worker, result: Any) -> Response:
    """Returns the complete response for a result that `forward` has returned."""
    if isinstance(result, BaseException):
        raise result
    if isinstance(result, Response):
        return Response(b"" if result.body is None else result.body, result.status, result.headers)
    return Response(serialize(worker, result))


@functools.cache
def mime_of(worker: type[Worker]) -> str:
    """Returns the content type of a worker's responses. For parts, the default is a stream of events."""
    if issubclass(worker, WebSocketWorker):
        return WEBSOCKET
    return EVENT_STREAM if sends_parts(worker) and not has_own_mime(worker) else worker.resp_mime_type


def has_own_mime(worker: type[Worker]) -> bool:
    classes = worker.__mro__[: worker.__mro__.index(Worker)]
    return any("resp_mime_type" in vars(parent) for parent in classes)


def check_status(response: Response) -> None:
    status = response.status
    if not isinstance(status, int) or not 200 <= status <= 599:
        raise EncodingError(f"expected 200 to 599 as the status of a Response, found {status!r}")
    if status in STATUSES_WITHOUT_BODY and response.body:
        raise EncodingError(f"a Response with status {status} cannot have a body")


def encode_body(worker: Worker, body: Any) -> tuple[bytes, str]:
    """Returns the body of a `Response`, and its content type."""
    mime = worker.resp_mime_type
    if isinstance(body, BINARY):
        return bytes(body), mime
    if isinstance(body, str):
        return body.encode(), mime if has_own_mime(type(worker)) else TEXT
    return serialize(worker, body), JSON if type(worker).serialize is Worker.serialize else mime


def checked_headers(headers: Mapping[str, Any]) -> Headers:
    """Returns the headers of a `Response` that are sent, with names in lower case."""
    by_name: dict[str, list[str]] = {}
    for name, given in headers.items():
        if not (isinstance(name, str) and _HEADER_NAME.fullmatch(name)):
            raise EncodingError(f"expected a header name such as 'x-model' in a Response, found {name!r}")
        values = by_name[name.lower()] = list(map(str, given)) if isinstance(given, list) else [str(given)]
        if not all(map(_HEADER_VALUE.fullmatch, values)):
            raise EncodingError(f"expected printable Latin-1 without line breaks in header {name}, found {given!r}")
    return [(name, value) for name, values in by_name.items() if name not in _FRAMING for value in values]


def with_defaults(headers: Headers, defaults: Mapping[str, str]) -> Headers:
    names = {name for name, _ in headers}
    return [*(header for header in defaults.items() if header[0] not in names), *headers]


def json_text(value: Any) -> str:
    try:
        return encode_compact(value)
    except (TypeError, ValueError) as error:
        raise EncodingError(str(error)) from error


def serialize(worker: Worker, value: Any) -> bytes:
    return _to_bytes(worker.serialize(value), "serialize")


def serialize_ipc(worker: Worker, value: Any) -> bytes:
    return _to_bytes(worker.serialize_ipc(value), "serialize_ipc")


def _to_bytes(payload: Any, method: str) -> bytes:
    try:
        return payload if type(payload) is bytes else bytes(memoryview(payload))
    except TypeError:
        raise EncodingError(f"{method} returned {type(payload).__name__}, expected bytes") from None
