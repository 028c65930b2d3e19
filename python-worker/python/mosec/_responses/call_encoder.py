"""Encodes the response of a worker with connections for a stage that has called it. _calls/formats.py decodes it."""

import struct
import time
from typing import Any

from mosec._responses.complete import GeneratorResult, Headers, Returned, pack_head, serialize_ipc
from mosec._responses.encoder import ResponseEncoder, failed_last_chunk
from mosec.response import Response

#: A header and its values. Errors and the complete `Response` of a worker do not have it, and are sent as for clients.
KIND, RESULT, PARTS = "mosec-call", "result", "parts"
#: Precedes each part: 0 or the status of an error, and the size of the part or of the error's text.
PART_HEADER = struct.Struct("<HQ")
#: In place of a status: an error with the payload of a `Response`, and an empty part that only shows progress.
ERROR_WITH_HEAD, PROGRESS = 1, 2
#: The header with which a caller asks for these two. Same as in node-agent/src/calls/call.rs.
PROGRESS_HEADER = b"mosec-call-progress"
#: Marks the error of a job that a neighbor may have caused. Same as in gateway/src/request/tunnel/worker/error.rs.
SHARED_ERROR = "mosec-shared-error"
#: Minimum seconds between two reports, so that a fast model pays little for them.
PROGRESS_INTERVAL = 0.1


class CallEncoder(ResponseEncoder):
    """Encodes results and parts with `serialize_ipc`, so that the caller gets the same objects."""

    _next_progress = 0.0

    def add(self, part: Any) -> bytes:
        return super().add(part.body if isinstance(part, GeneratorResult) else part)

    def fail(self, status: int, text: str, headers: Headers = ()) -> bytes:
        if self.has_ended or not self.has_sent_head or self._status >= 400:
            return super().fail(status, text, headers)
        self.has_ended = True
        kind, head = (ERROR_WITH_HEAD, pack_head(status, headers)) if self.reports_progress else (status, b"")
        return self._stream(_with_header(kind, head + text.encode())) + failed_last_chunk(status)

    def progress(self) -> bytes:
        now = time.monotonic()
        if not self.reports_progress or self.has_ended or self._status >= 400 or now < self._next_progress:
            return b""
        self._next_progress = now + PROGRESS_INTERVAL
        # An empty line does not begin the response, so the request can still fail with a status or run again.
        return self._stream(_with_header(PROGRESS, b"")) if self.has_sent_head else b"\n"

    def keep_alive(self) -> bytes:
        return b""

    def _add_result(self, result: Returned) -> bytes:
        if isinstance(result.value, Response | BaseException):
            return super()._add_result(result)
        payload = serialize_ipc(self._worker, result.value)
        self._headers = [(KIND, RESULT)]
        return self._whole(payload, "application/octet-stream")

    def _encode(self, part: Any) -> bytes:
        return super()._encode(part) if self._status >= 400 else _with_header(0, serialize_ipc(self._worker, part))

    def _stream(self, data: bytes) -> bytes:
        if not self.has_sent_head and self._status < 400:
            self._headers = [(KIND, PARTS)]
        return super()._stream(data)


def _with_header(status: int, payload: bytes) -> bytes:
    return PART_HEADER.pack(status, len(payload)) + payload
