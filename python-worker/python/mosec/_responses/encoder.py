"""Encodes the parts of a response as HTTP/1.1, for workers with connections. Sends nothing itself."""

import json
import re
from collections.abc import Callable
from typing import Any

from mosec._responses import complete
from mosec._responses.complete import EVENT_STREAM, JSON, STATUSES_WITHOUT_BODY, TEXT, Headers, Returned, json_text
from mosec._results.plain import BINARY
from mosec.errors import _REASONS, EncodingError
from mosec.log import internal_logger
from mosec.response import Response
from mosec.worker import Worker, worker_label

JSON_LINES = ("application/x-ndjson", "application/jsonl")
_LINE_ENDS = re.compile("\r\n|\r|\n")
_LAST_CHUNK = b"0\r\n\r\n"
# Maximum size of the parts that are kept for a single response.
_MAX_SINGLE_MIB = 64


class ResponseEncoder:
    """Converts the parts of one response to the bytes that are sent to the client. Not thread-safe."""

    #: Returns further headers, at the time when the response begins.
    late_headers: Callable[[], Headers] | None = None
    #: Whether the response is for a caller that knows progress, and errors with a head. Those of 0.3.0 do not.
    reports_progress = False

    def __init__(self, worker: Worker) -> None:
        #: Whether the client gets all parts together, because its request contains `"stream": false`.
        self.is_single = False
        #: Whether the response has ended, with or without an error. After that, all methods return no data.
        self.has_ended = False
        #: Whether the response has begun. After that, the request cannot run again.
        self.has_sent_head = False
        self._worker = worker
        self._mime = complete.mime_of(type(worker))
        self._is_events = without_parameters(self._mime) == EVENT_STREAM
        self._is_lines = without_parameters(self._mime) in JSON_LINES
        self._has_own_serialize = type(worker).serialize is not Worker.serialize
        self._status = 200
        self._headers: Headers = ()
        self._accepts_response = True
        # Parts of a single response: bytes, or a line of JSON for each other value.
        self._kept_bytes = bytearray()
        self._kept_lines = bytearray()
        self._is_only_text = True

    def begin(self, data: Any, is_single: bool = False) -> Any:
        """Takes the decoded request, and returns the argument for the worker."""
        self.is_single = is_single
        return data

    def add(self, part: Any) -> bytes:
        """Adds a part. Returns the data to send now. If the part is an exception, raises it."""
        if part is None or self.has_ended:
            return b""
        if isinstance(part, BaseException):
            raise part
        if type(part) is Returned:
            return self._add_result(part)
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
            return self._whole(text.encode(), TEXT)
        error = json.dumps({"error": {"message": text, "code": status}})
        last_chunk = failed_last_chunk(status)
        if self._is_events:
            return self._stream(b"event: error\n" + _event(error)) + last_chunk
        if self._is_lines:
            return self._stream(f"{error}\n".encode()) + last_chunk
        return b""

    def keep_alive(self) -> bytes:
        """Returns a comment for a stream of events, because proxies close connections without data."""
        return self._stream(b":\n\n") if self._is_events and not (self.is_single or self.has_ended) else b""

    def progress(self) -> bytes:
        """Returns the data that reports progress without a part to a caller. Clients get none."""
        return b""

    def _add_result(self, result: Returned) -> bytes:
        return self._add_response(complete.to_response(self._worker, result.value))

    def _add_response(self, response: Response) -> bytes:
        status, body = response.status, response.body
        if not self._accepts_response:
            raise EncodingError("a Response must come only once, before the first part")
        complete.check_status(response)
        self._accepts_response = False
        if self.has_sent_head:
            problem = f"a Response with status {status} came after the head was sent: yield it before slow work"
            if body is not None or status >= 300:
                raise EncodingError(problem)
            internal_logger().warning("%s %s", worker_label(self._worker), problem)
            return b""
        self._status, self._headers = status, complete.checked_headers(response.headers)
        if status in STATUSES_WITHOUT_BODY:
            self.has_ended = True
            return self._head({})
        return b"" if body is None else self._whole(*complete.encode_body(self._worker, body))

    def _encode(self, part: Any) -> bytes:
        if isinstance(part, BINARY):
            if self._is_events and not complete.has_own_mime(type(self._worker)):
                raise EncodingError("set `resp_mime_type` to yield bytes")
            return bytes(part)
        if self._is_events:
            return _event(part if isinstance(part, str) else json_text(part))
        if self._is_lines:
            return f"{json_text(part)}\n".encode()
        return part.encode() if isinstance(part, str) else complete.serialize(self._worker, part)

    def _keep(self, part: Any) -> None:
        """Keeps a part for a single response. Encodes it now, because the worker may change the object later."""
        if isinstance(part, BINARY):
            self._kept_bytes += self._encode(part)
        elif isinstance(part, str) or self._is_events or self._is_lines or not self._has_own_serialize:
            self._kept_lines += f"{json_text(part)}\n".encode()
        elif without_parameters(self._mime) == JSON:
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
            return lines.replace(b'"\n"', b"") if self._is_only_text else b"[%b]" % lines.replace(b"\n", b","), JSON
        if self._is_only_text and (self._is_events or self._is_lines):
            return b'""', JSON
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
        if self.late_headers:
            self._headers = [*self._headers, *self.late_headers()]
        fields = "".join(f"{name}: {value}\r\n" for name, value in complete.with_defaults(self._headers, defaults))
        return f"HTTP/1.1 {self._status} {_REASONS.get(self._status, '')}\r\n{fields}\r\n".encode("latin-1")


def failed_last_chunk(status: int) -> bytes:
    """The gateway counts the request by this trailer. Clients do not get it."""
    return b"0\r\nmosec-status: %d\r\n\r\n" % status


def without_parameters(mime: str) -> str:
    return mime.partition(";")[0].strip().lower()


def _event(text: str) -> bytes:
    return "".join(f"data: {line}\n" for line in _LINE_ENDS.split(text)).encode() + b"\n"
