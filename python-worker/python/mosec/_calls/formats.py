"""Encodes the requests for engines, and decodes the responses of all callees. Does no I/O."""

import contextlib
import json
from collections.abc import Callable, Iterator, Mapping
from typing import Any
from urllib.parse import quote

from mosec import _facts
from mosec._responses import call_encoder
from mosec._responses.complete import EVENT_STREAM, JSON, Headers, checked_headers, json_text, unpack, with_defaults
from mosec._responses.encoder import JSON_LINES, without_parameters
from mosec._results.plain import BINARY
from mosec.errors import CallError, EncodingError
from mosec.response import Response

# The agent accepts twice as much, which leaves room for the trace context.
_MAX_LINES_BYTES = 8 * 1024
# Headers that only describe the connection to a worker.
_INTERNAL_HEADERS = ("connection", "content-length", "transfer-encoding", "server-timing", call_encoder.KIND)
# The only headers of an engine that can reach a client. Others, such as cookies, are meant for the caller.
_ENGINE_HEADERS = ("content-type", "location", "retry-after")


def engine_request(item: Any, path: Any, headers: Mapping[str, str] | None) -> tuple[bytes, bytes]:
    """Returns the header lines and the body of a call."""
    if not (isinstance(path, str) and path.startswith("/")):
        raise ValueError(f'a call to an engine needs a path such as path="/v1/completions", found {path!r:.80}')
    is_binary = isinstance(item, BINARY)
    try:
        own = checked_headers(headers or {})
    except EncodingError:  # its text would reach the client, and may contain a key
        raise ValueError(f"expected valid names and printable values in the headers {list(headers or ())}") from None
    target = quote(path, safe="/?&=%:@+,;!$'()*")
    content_type = "application/octet-stream" if is_binary else JSON
    fields = with_defaults(own, {_facts.PATH.name: target, "content-type": content_type})
    lines = "".join(f"{name}:{value}\n" for name, value in fields).encode("latin-1")
    if len(lines) > _MAX_LINES_BYTES:
        raise ValueError(f"expected at most {_MAX_LINES_BYTES} bytes as path and headers of a call, found {len(lines)}")
    return lines, bytes(item) if is_binary else json_text(item).encode()


class Body:
    """Decodes a body that arrives in pieces of any size. This base class collects it and converts it at its end."""

    #: Whether the body consists of parts, so that its data shows progress.
    is_stream = False

    def __init__(self, convert: Callable[[bytes], Any]) -> None:
        #: Data that is not decoded yet.
        self._buffer = bytearray()
        self._convert = convert

    def feed(self, data: bytes) -> Iterator[Any]:
        """Yields the parts that are now complete."""
        self._buffer += data
        return iter(())

    def end(self) -> Iterator[Any]:
        yield self._convert(bytes(self._buffer))

    def join(self, parts: list[Any]) -> Any:
        """Returns the result of a call that has waited for all parts."""
        return parts[0]


class _Stream(Body):
    is_stream = True

    def end(self) -> Iterator[Any]:
        return iter(())

    def join(self, parts: list[Any]) -> Any:
        return parts


class _Chunks(_Stream):
    def feed(self, data: bytes) -> Iterator[Any]:
        yield data

    def join(self, parts: list[Any]) -> Any:
        return b"".join(parts)


class _Parts(_Stream):
    """The stream of a `CallEncoder`."""

    def feed(self, data: bytes) -> Iterator[Any]:
        self._buffer += data
        start = call_encoder.PART_HEADER.size
        while len(self._buffer) >= start:
            kind, size = call_encoder.PART_HEADER.unpack_from(self._buffer)
            if len(self._buffer) < start + size:
                return
            payload = self._buffer[start : start + size]
            del self._buffer[: start + size]
            if not kind:
                yield self._convert(payload)
            elif kind == call_encoder.ERROR_WITH_HEAD:
                yield to_response(*unpack(bytes(payload)))  # raises the error
            elif kind != call_encoder.PROGRESS:
                raise CallError(kind, payload.decode())


class _Lines(_Stream):
    def feed(self, data: bytes) -> Iterator[Any]:
        *ends, rest = data.split(b"\n")
        for end in ends:
            line = bytes(self._buffer + end)
            self._buffer.clear()
            yield from self._add_line(line.removesuffix(b"\r"))
        self._buffer += rest

    def end(self) -> Iterator[Any]:
        return self.feed(b"\n\n")

    def _add_line(self, line: bytes) -> Iterator[Any]:
        if line.strip():
            yield self._convert(line)


class _Events(_Lines):
    def __init__(self, convert: Callable[[bytes], Any]) -> None:
        super().__init__(convert)
        self._data: list[bytes] = []

    def _add_line(self, line: bytes) -> Iterator[Any]:
        name, _, value = line.partition(b":")
        if name == b"data":
            self._data.append(value.removeprefix(b" "))
        elif not line and self._data:
            data, self._data = b"\n".join(self._data), []
            if data != b"[DONE]":
                yield self._convert(data)


def worker_body(status: int, headers: Headers, deserialize: Callable[[bytes], Any]) -> Body:
    if kind := dict(headers).get(call_encoder.KIND):
        return _Parts(deserialize) if kind == call_encoder.PARTS else Body(deserialize)
    return Body(lambda body: to_response(status, headers, body))


def engine_body(status: int, headers: Headers) -> Body:
    if status >= 300:
        return Body(lambda body: to_response(status, [each for each in headers if each[0] in _ENGINE_HEADERS], body))
    mime = _mime(headers)
    if mime == EVENT_STREAM:
        return _Events(_decode_event)
    if mime in JSON_LINES:
        return _Lines(_decode_event)
    return Body(_decode_json) if _is_json(mime) else _Chunks(bytes)


def to_response(status: int, headers: Headers, body: bytes) -> Response:
    """Returns a response that a caller can pass on to its client. Raises `CallError` if it is an error."""
    values: dict[str, list[str]] = {}
    for name, value in headers:
        if name not in _INTERNAL_HEADERS:
            values.setdefault(name, []).append(value)
    by_name = {name: each[0] if len(each) == 1 else each for name, each in values.items()}
    if status < 400:
        return Response(body, status, by_name)
    detail: Any = body.decode("utf-8", "replace")
    with contextlib.suppress(ValueError):
        if _is_json(_mime(headers)) and isinstance(decoded := json.loads(detail), dict | list):
            detail = decoded
    raise CallError(_error_status(status), detail, by_name)


def _decode_json(body: bytes) -> Any:
    try:
        return json.loads(body) if body else None
    except ValueError as error:
        raise CallError(502, f"the engine has sent invalid JSON: {error}") from None


def _decode_event(data: bytes) -> Any:
    text = data.decode("utf-8", "replace")
    try:
        # In a stream of plain text, the word `42` must not become a number.
        event = json.loads(text) if text.lstrip().startswith(("{", "[")) else text
    except ValueError:
        return text
    # vLLM, llama.cpp and Ollama report a failure in this form if their stream has begun.
    if isinstance(event, dict) and len(event) == 1 and (error := event.get("error")):
        raise CallError(_error_status(error.get("code") if isinstance(error, dict) else None), event)
    return event


def _error_status(status: Any) -> int:
    return status if isinstance(status, int) and 400 <= status <= 599 else 502


def _mime(headers: Headers) -> str:
    return without_parameters(dict(headers).get("content-type", ""))


def _is_json(mime: str) -> bool:
    return mime == JSON or mime.endswith("+json")
