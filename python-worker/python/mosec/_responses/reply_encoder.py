"""Encodes the responses of workers whose mixin has a `Reply`, and selects the encoder of each request."""

import contextlib
import json
from typing import Any

from mosec._responses.call_encoder import CallEncoder
from mosec._responses.complete import EVENT_STREAM, JSON, GeneratorResult, Headers, Returned, json_text
from mosec._responses.encoder import ResponseEncoder
from mosec._responses.reply import Reply
from mosec.errors import EncodingError
from mosec.response import Response
from mosec.worker import Worker


def create_encoder(worker: Worker, is_call: bool = False) -> ResponseEncoder:
    if worker._mosec_reply is None:
        return CallEncoder(worker) if is_call else ResponseEncoder(worker)
    return _ReplyCallEncoder(worker) if is_call else _ReplyEncoder(worker)


class _ReplyEncoder(ResponseEncoder):
    """Passes all parts through the reply, except errors and `Response`."""

    _reply: Reply
    _is_call = False

    def begin(self, data: Any, is_single: bool = False) -> Any:
        reply = self._reply = self._worker._mosec_reply(data, not is_single)
        self._mime, self._is_events = reply.mime, reply.mime == EVENT_STREAM
        return super().begin(reply.request, not reply.is_stream)

    def add(self, part: Any) -> bytes:
        is_result = isinstance(part, Returned | GeneratorResult)
        value = part.value if isinstance(part, Returned) else part.body if is_result else part
        if self.has_ended or isinstance(value, Response | BaseException):
            return super().add(part)
        if is_result and value is None:  # a generator may have no parts, for example for a silent recording
            raise EncodingError("`forward` returned None: add a `return` or a `yield`")
        parts = [] if value is None else self._reply.add(value)
        return self._finish(parts) if is_result or self._reply.is_complete else self._send(parts)

    def end(self) -> bytes:
        return b"" if self.has_ended else self._finish([])

    def fail(self, status: int, text: str, headers: Headers = ()) -> bytes:
        """Gives an `HTTPError` the only form whose text OpenAI's client shows. The gateway converts other errors."""
        if self._is_call:
            return super().fail(status, text, headers)
        mime = dict(headers).get("content-type", "")
        if self.has_sent_head:
            with contextlib.suppress(ValueError, LookupError, TypeError):  # the error of an engine has this form
                text = str(json.loads(text)["error"]["message"])
        elif mime.startswith("text/plain"):
            kind = "server_error" if status >= 500 else "invalid_request_error"
            text = json_text({"error": {"message": text, "type": kind, "param": None, "code": None}})
            headers = [(name, JSON if name == "content-type" else value) for name, value in headers]
        return super().fail(status, text, headers)

    def _finish(self, parts: list[Any]) -> bytes:
        parts += self._reply.end()
        if self._reply.is_stream:
            if self._reply.last_event and not self._is_call:
                parts.append(self._reply.last_event)
            return self._send(parts) + super().end()
        (body,) = parts
        if self._is_call:
            return self._add_result(Returned(body))
        body = json_text(body) if isinstance(body, dict) else body
        return self._whole(body.encode() if isinstance(body, str) else body, self._mime)

    def _send(self, parts: list[Any]) -> bytes:
        """Encodes all parts before the head counts as sent, because one of them may be invalid."""
        if not parts:
            return b""
        self._accepts_response = False
        return self._stream(b"".join(map(self._encode, parts)))


class _ReplyCallEncoder(_ReplyEncoder, CallEncoder):
    """A caller gets the same values as from an engine: the events of a stream, or else one result."""

    _is_call = True
