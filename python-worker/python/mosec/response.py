"""Encodes responses: as HTTP/1.1 for workers with connections, and as payloads for others. Sends nothing itself."""

import functools
import json
import re
from collections.abc import Mapping, Sequence
from http.client import responses as _REASONS
from typing import Any

from mosec._results.to_json import encode_compact
from mosec.errors import EncodingError, HTTPError
from mosec.log import internal_logger
from mosec.worker import Worker, sends_parts, worker_label

_EVENT_STREAM = "text/event-stream"
_JSON = "application/json"
_JSON_LINES = ("application/x-ndjson", "application/jsonl")
_TEXT = "text/plain; charset=utf-8"
_LINE_ENDS = re.compile("\r\n|\r|\n")
_HEADER_NAME = re.compile(r"[-!#$%&'*+.^_`|~0-9A-Za-z]+")
_HEADER_VALUE = re.compile(r"[\t\x20-\x7e\x80-\xff]*")
# Headers that `Response` cannot set, because they describe how the body is sent.
_FRAMING = ("connection", "content-length", "transfer-encoding")
_STATUSES_WITHOUT_BODY = (204, 304)
_LAST_CHUNK = b"0\r\n\r\n"
_BYTES = (bytes, bytearray, memoryview)
# Maximum size of the parts that are kept for a single response.
_MAX_SINGLE_MIB = 64

# Names in lower case, and values. A name may occur several times.
Headers = Sequence[tuple[str, str]]


class Response:
    """Status, headers and an optional body. Return it instead of a result, or yield it before the first part.

    With a body, or with status 204 or 304, it is the complete response. Later stages of the route are skipped. A list
    as the value of a header sends the header several times.
    """

    def __init__(
        self,
        body: Any = None,
        status: int = 200,
        headers: Mapping[str, Any] | None = None,
        content_type: str | None = None,
    ) -> None:
        self.body = body
        self.status = status
        self.headers = dict(headers or {})
        if content_type is not None:
            if isinstance(body, str) and content_type.startswith("text/") and "charset=" not in content_type.lower():
                content_type += "; charset=utf-8"
            self.headers["content-type"] = content_type


def pack(worker: Worker, response: Response) -> list[bytes]:
    """Returns the pieces of the payload with which a worker that gets batches sends a `Response`."""
    _check_status(response)
    headers = _checked_headers(response.headers)
    if response.body is None or response.status in _STATUSES_WITHOUT_BODY:
        return [pack_head(response.status, headers)]
    body, mime = _encode_body(worker, response.body)
    return [pack_head(response.status, _with_defaults(headers, {"content-type": mime})), body]


def pack_error(error: HTTPError) -> bytes:
    """Returns the payload for an error."""
    text, mime = (error.detail, _TEXT) if isinstance(error.detail, str) else (_json(error.detail), _JSON)
    headers = _with_defaults(_checked_headers(error.headers), {"content-type": mime})
    return pack_head(error.status, headers) + text.encode("utf-8", "replace")


def pack_head(status: int, headers: Headers) -> bytes:
    """Returns the start of a payload with the code `RESPONSE`, which gateway/src/http/worker_response.rs reads."""
    lines = "".join(f"{name}:{value}\n" for name, value in headers)
    return f"{status:d}\n{lines}\n".encode("latin-1")


def unpack(payload: bytes) -> tuple[int, Headers, bytes]:
    """Returns the status, the headers and the body of a payload with the code `RESPONSE`."""
    head, _, body = payload.partition(b"\n\n")
    status, *lines = head.decode("latin-1").split("\n")
    return int(status), [line.partition(":")[::2] for line in lines], body


def to_response(worker: Worker, result: Any) -> Response:
    """Returns the complete response for a result that `forward` has returned."""
    if isinstance(result, BaseException):
        raise result
    if isinstance(result, Response):
        return Response(b"" if result.body is None else result.body, result.status, result.headers)
    return Response(_serialize(worker, result))


def wants_single(data: Any) -> bool:
    """Returns whether a decoded request asks for all parts in one response."""
    return (data.get("stream") if isinstance(data, dict) else getattr(data, "stream", None)) is False


@functools.cache
def mime_of(worker: type[Worker]) -> str:
    """Returns the content type of a worker's responses. For parts, the default is a stream of events."""
    return _EVENT_STREAM if sends_parts(worker) and not _has_own_mime(worker) else worker.resp_mime_type


def _without_parameters(mime: str) -> str:
    return mime.partition(";")[0].strip().lower()


def _has_own_mime(worker: type[Worker]) -> bool:
    classes = worker.__mro__[: worker.__mro__.index(Worker)]
    return any("resp_mime_type" in vars(parent) for parent in classes)


class ResponseEncoder:
    """Converts the parts of one response to the bytes that are sent to the client. Not thread-safe."""

    def __init__(self, worker: Worker) -> None:
        #: Whether the client gets all parts together, because its request contains `"stream": false`.
        self.is_single = False
        #: Whether the response has ended, with or without an error. After that, all methods return no data.
        self.has_ended = False
        #: Whether the response has begun. After that, the request cannot run again.
        self.has_sent_head = False
        self._worker = worker
        self._mime = mime_of(type(worker))
        self._is_events = _without_parameters(self._mime) == _EVENT_STREAM
        self._is_lines = _without_parameters(self._mime) in _JSON_LINES
        self._has_own_serialize = type(worker).serialize is not Worker.serialize
        self._status = 200
        self._headers: Headers = ()
        self._accepts_response = True
        # Parts of a single response: bytes, or a line of JSON for each other value.
        self._kept_bytes = bytearray()
        self._kept_lines = bytearray()
        self._is_only_text = True

    def add(self, part: Any) -> bytes:
        """Adds a part. Returns the data to send now. If the part is an exception, raises it."""
        if part is None or self.has_ended:
            return b""
        if isinstance(part, BaseException):
            raise part
        if isinstance(part, Response):
            return self._add_response(part)
        self._accepts_response = False
        if self.is_single:
            self._keep(part)
            return b""
        return self._stream(self._encode(part))

    def end(self) -> bytes:
        """Returns the end of the response."""
        if self.has_ended:
            return b""
        self.has_ended = True
        return self._whole(*self._join()) if self.is_single else self._stream(b"") + _LAST_CHUNK

    def fail(self, status: int, text: str, headers: Headers = ()) -> bytes:
        """Returns the end of a failed response. Empty if only a broken connection can show that it is not complete."""
        if self.has_ended:
            return b""
        self.has_ended = True
        if not self.has_sent_head:
            self._status, self._headers = status, headers
            return self._whole(text.encode(), _TEXT)
        error = json.dumps({"error": {"message": text, "code": status}})
        # The gateway counts the request by this trailer. Clients do not get it.
        last_chunk = b"0\r\nmosec-status: %d\r\n\r\n" % status
        if self._is_events:
            return self._stream(b"event: error\n" + _event(error)) + last_chunk
        if self._is_lines:
            return self._stream(f"{error}\n".encode()) + last_chunk
        return b""

    def keep_alive(self) -> bytes:
        """Returns a comment for a stream of events, because proxies close connections without data."""
        return self._stream(b":\n\n") if self._is_events and not (self.is_single or self.has_ended) else b""

    def _add_response(self, response: Response) -> bytes:
        status, body = response.status, response.body
        if not self._accepts_response:
            raise EncodingError("a Response must come only once, before the first part")
        _check_status(response)
        self._accepts_response = False
        if self.has_sent_head:
            problem = f"a Response with status {status} came after the head was sent: yield it before slow work"
            if body is not None or status >= 300:
                raise EncodingError(problem)
            internal_logger().warning("%s %s", worker_label(self._worker), problem)
            return b""
        self._status, self._headers = status, _checked_headers(response.headers)
        if status in _STATUSES_WITHOUT_BODY:
            self.has_ended = True
            return self._head({})
        return b"" if body is None else self._whole(*_encode_body(self._worker, body))

    def _encode(self, part: Any) -> bytes:
        if isinstance(part, _BYTES):
            if self._is_events and not _has_own_mime(type(self._worker)):
                raise EncodingError("set `resp_mime_type` to yield bytes")
            return bytes(part)
        if self._is_events:
            return _event(part if isinstance(part, str) else _json(part))
        if self._is_lines:
            return f"{_json(part)}\n".encode()
        return part.encode() if isinstance(part, str) else _serialize(self._worker, part)

    def _keep(self, part: Any) -> None:
        """Keeps a part for a single response. Encodes it now, because the worker may change the object later."""
        if isinstance(part, _BYTES):
            self._kept_bytes += self._encode(part)
        elif isinstance(part, str) or self._is_events or self._is_lines or not self._has_own_serialize:
            self._kept_lines += f"{_json(part)}\n".encode()
        elif _without_parameters(self._mime) == _JSON:
            self._kept_lines += self._encode(part).replace(b"\n", b"") + b"\n"
        else:
            self._kept_bytes += self._encode(part)
        self._is_only_text &= isinstance(part, str)
        if self._kept_bytes and self._kept_lines:
            raise EncodingError("a single response cannot contain both bytes and other parts: request a stream")
        if len(self._kept_bytes) + len(self._kept_lines) > _MAX_SINGLE_MIB << 20:
            raise EncodingError(f"a single response cannot exceed {_MAX_SINGLE_MIB} MiB: request a stream")

    def _join(self) -> tuple[bytes, str]:
        """Returns the kept parts as one body, and its content type."""
        if lines := self._kept_lines[:-1]:
            return lines.replace(b'"\n"', b"") if self._is_only_text else b"[%b]" % lines.replace(b"\n", b","), _JSON
        if self._is_only_text and (self._is_events or self._is_lines):
            return b'""', _JSON
        return self._kept_bytes, self._mime

    def _stream(self, data: bytes) -> bytes:
        """Returns a chunk, after the head of a stream if that was not sent before."""
        chunk = b"%x\r\n%b\r\n" % (len(data), data) if data else b""
        if self.has_sent_head:
            return chunk
        headers = {"content-type": self._mime, "transfer-encoding": "chunked"}
        if self._is_events:
            headers["cache-control"] = "no-cache"
        return self._head(headers) + chunk

    def _whole(self, body: bytes, mime: str) -> bytes:
        self.has_ended = True
        return self._head({"content-type": mime, "content-length": str(len(body))}) + body

    def _head(self, defaults: dict[str, str]) -> bytes:
        self.has_sent_head = True
        fields = "".join(f"{name}: {value}\r\n" for name, value in _with_defaults(self._headers, defaults))
        return f"HTTP/1.1 {self._status} {_REASONS.get(self._status, '')}\r\n{fields}\r\n".encode("latin-1")


def _check_status(response: Response) -> None:
    status = response.status
    if not isinstance(status, int) or not 200 <= status <= 599:
        raise EncodingError(f"expected 200 to 599 as the status of a Response, found {status!r}")
    if status in _STATUSES_WITHOUT_BODY and response.body:
        raise EncodingError(f"a Response with status {status} cannot have a body")


def _encode_body(worker: Worker, body: Any) -> tuple[bytes, str]:
    """Returns the body of a `Response`, and its content type."""
    mime = worker.resp_mime_type
    if isinstance(body, _BYTES):
        return bytes(body), mime
    if isinstance(body, str):
        return body.encode(), mime if _has_own_mime(type(worker)) else _TEXT
    return _serialize(worker, body), _JSON if type(worker).serialize is Worker.serialize else mime


def _checked_headers(headers: Mapping[str, Any]) -> Headers:
    """Returns the headers of a `Response` that are sent, with names in lower case."""
    by_name: dict[str, list[str]] = {}
    for name, given in headers.items():
        if not (isinstance(name, str) and _HEADER_NAME.fullmatch(name)):
            raise EncodingError(f"expected a header name such as 'x-model' in a Response, found {name!r}")
        values = by_name[name.lower()] = list(map(str, given)) if isinstance(given, list) else [str(given)]
        if not all(map(_HEADER_VALUE.fullmatch, values)):
            raise EncodingError(f"expected printable Latin-1 without line breaks in header {name}, found {given!r}")
    return [(name, value) for name, values in by_name.items() if name not in _FRAMING for value in values]


def _with_defaults(headers: Headers, defaults: Mapping[str, str]) -> Headers:
    names = {name for name, _ in headers}
    return [*(header for header in defaults.items() if header[0] not in names), *headers]


def _event(text: str) -> bytes:
    return "".join(f"data: {line}\n" for line in _LINE_ENDS.split(text)).encode() + b"\n"


def _json(value: Any) -> str:
    try:
        return encode_compact(value)
    except (TypeError, ValueError) as error:
        raise EncodingError(str(error)) from error


def _serialize(worker: Worker, value: Any) -> bytes:
    payload = worker.serialize(value)
    try:
        return bytes(memoryview(payload))
    except TypeError:
        raise EncodingError(f"serialize returned {type(payload).__name__}, expected bytes") from None
