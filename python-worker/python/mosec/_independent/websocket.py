"""The connection of a `WebSocketWorker`: its handshake, its messages and its close code (ADR 90)."""

import asyncio
import base64
import contextlib
import hashlib
import math
from collections import deque
from typing import Any, Self

from mosec._independent.connection import MAX_UNREAD_BYTES, Exchange, Input
from mosec._independent.time_limit import TimeLimit
from mosec._responses.complete import Headers, json_text
from mosec._responses.encoder import ResponseEncoder, failed_last_chunk
from mosec._responses.failure import message_of
from mosec._results.plain import BINARY
from mosec.context import Context, RequestState
from mosec.errors import EncodingError, HTTPError
from mosec.response import Response
from mosec.worker import WebSocketWorker

try:
    from wsproto.frame_protocol import FrameProtocol, Opcode, ParseFailed
except ImportError:
    raise ImportError(
        "a WebSocketWorker needs the package wsproto: run `pip install wsproto`, or add it to `requirements`"
    ) from None

# RFC 6455, section 1.3.
_KEY_SUFFIX = b"258EAFA5-E914-47DA-95CA-C5AB0DC85B11"
_KEY, _PROTOCOL = "sec-websocket-key", "sec-websocket-protocol"
# Proxies often close a connection after 30 or 60 s without data.
_PING_SECONDS = 20.0
# Memory of an unread message besides its content, so that empty ones have a limit too.
_MESSAGE_BYTES = 64
# Close codes of a timeout and of an overloaded callee, which are not the client's errors.
_CLOSE_CODES = {408: 1011, 429: 1013}


class FrameEncoder(ResponseEncoder):
    """Encodes messages. Until the connection is accepted, an error is an ordinary response."""

    def __init__(self, worker: WebSocketWorker, state: RequestState) -> None:
        super().__init__(worker)
        self.frames = FrameProtocol(client=False, extensions=[])
        self._offer = Context(state, (_KEY, _PROTOCOL)).headers
        self._subprotocols = worker.subprotocols

    def accept(self) -> bytes:
        if _KEY not in self._offer:  # the request has waited for a revision with another kind of worker
            raise HTTPError(426, "this route needs a WebSocket")
        digest = hashlib.sha1(self._offer[_KEY].encode("latin-1") + _KEY_SUFFIX, usedforsecurity=False).digest()
        offered = [name.strip() for name in self._offer.get(_PROTOCOL, "").split(",")]
        self._status, self._headers = 101, [(_PROTOCOL, name) for name in self._subprotocols if name in offered][:1]
        proof = base64.b64encode(digest).decode()
        return self._head({"upgrade": "websocket", "connection": "upgrade", "sec-websocket-accept": proof})

    def add(self, part: Any) -> bytes:
        if isinstance(part, BINARY):
            part = bytes(part)
        elif isinstance(part, BaseException):
            raise part
        elif isinstance(part, Response):
            raise EncodingError("a WebSocket cannot send a Response: to refuse a client, raise HTTPError before a read")
        elif not isinstance(part, str):
            part = json_text(part)
        return self.frames.send_data(part)

    def end(self) -> bytes:
        return self.close(1000)

    def fail(self, status: int, text: str, headers: Headers = ()) -> bytes:
        if not self.has_sent_head:
            return super().fail(status, text, headers)
        return self.close(_CLOSE_CODES.get(status, 1008 if status < 500 else 1011), message_of(text), status)

    def close(self, code: int, reason: str = "", status: int = 101) -> bytes:
        """Returns the close frame, followed by the status that the agent and the gateway count."""
        if self.has_ended:
            return b""
        self.has_ended = True
        return self.frames.close(code, reason.encode(errors="replace").decode()) + failed_last_chunk(status)


class WebSocket(Exchange):
    """Reads and writes the frames of a connection. As an iterator, it is the argument of `forward`."""

    encoder: FrameEncoder

    def __init__(
        self,
        limit: TimeLimit,
        max_bytes: int,
        max_silence: float,
        state: RequestState,
        body: Input,
        worker: Any,
        transport: asyncio.Transport,
    ) -> None:
        super().__init__(state, body, worker, transport)
        self.encoder = FrameEncoder(worker, state)
        self.disconnected = asyncio.Event()
        state.max_call_seconds = limit.timeout
        self._limit, self._max_bytes, self._max_silence = limit, max_bytes, max_silence
        self._messages: deque[str | bytes] = deque()
        self._unread_bytes = 0
        self._fragments = bytearray()
        #: One for each task that waits for the client.
        self._waiters: list[asyncio.Future[None]] = []
        #: Whether a read has let other connections run since the last `send`.
        self._has_paused = False
        self._is_full = self._is_released = False
        self._pong = b""
        self._message_at = 0.0
        self._timer.cancel()

    def __iter__(self) -> Self:
        raise TypeError("the messages of a WebSocket arrive over time: read them with `async for`")

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> str | bytes:
        if not self.encoder.has_sent_head:
            self._accept()
        if self._messages:
            await asyncio.sleep(0)  # a fast client must not stop the others
            self._renew()
        while not self._messages:
            await self._wait_for_client()
        self._has_paused = True
        message = self._messages.popleft()
        was_full = self._unread_bytes > MAX_UNREAD_BYTES
        self._unread_bytes -= len(message) + _MESSAGE_BYTES
        if was_full:
            self._message_at = self._loop.time()
            if self._unread_bytes <= MAX_UNREAD_BYTES:
                self._transport.resume_reading()
        return message

    async def send(self, part: Any) -> None:
        if self.has_ended:
            return
        if not self.encoder.has_sent_head:
            self._accept()
        if part is not None:
            self._transport.write(self.encoder.add(part))
            self._message_at = self._loop.time()
        self._renew()
        while self._is_full:
            await self._wait_for_client()
        if not self._has_paused:
            await asyncio.sleep(0)
        self._has_paused = False

    def close(self) -> None:
        """Keeps reading until the gateway disconnects, because unread data would reset the connection."""
        if self.closed.is_set():
            return
        self.state.is_cancelled = True
        self._timer.cancel()
        self.closed.set()
        if not self._transport.is_closing():
            if self.encoder.has_sent_head:
                self._transport.write(self.encoder.close(1012))  # all other ends have sent their own code
            self._transport.resume_reading()
            with contextlib.suppress(OSError):
                self._transport.write_eof()

    def flush(self) -> None:
        if not self.closed.is_set():
            super().flush()

    def release(self) -> None:
        """Cancels the reads of tasks that `forward` has left behind."""
        self._is_released = True
        self._messages.clear()
        self._wake()

    def data_received(self, data: bytes) -> None:
        if self.state.is_cancelled:
            return
        frames = self.encoder.frames
        frames.receive_bytes(data)
        payload: Any
        try:
            for opcode, payload, _, is_last in frames.received_frames():
                if opcode < Opcode.CLOSE:
                    self._add_data(payload, is_last)
                elif opcode is Opcode.CLOSE:
                    self._close_with(payload[0])
                elif opcode is Opcode.PING:
                    self._pong = frames.pong(payload)  # a client that does not read gets only the latest
                    if not self._is_full:
                        self.resume_writing()
                if self.state.is_cancelled:
                    return
        except ParseFailed as error:
            self._close_with(error.code, str(error), 400)

    def eof_received(self) -> None:
        self._transport.abort()

    def connection_lost(self, exc: Exception | None) -> None:
        self.close()
        self.disconnected.set()

    def pause_writing(self) -> None:
        self._is_full = True

    def resume_writing(self) -> None:
        self._is_full = False
        self._output, self._pong = self._output + self._pong, b""
        self.flush()
        self._wake()

    def _accept(self) -> None:
        if not self.has_ended:
            self._transport.write(self.encoder.accept())
            self._message_at = self._loop.time()
            self._timer = self._loop.call_later(min(_PING_SECONDS, self._max_silence), self._keep_alive)

    def _add_data(self, payload: str | bytes, is_last: bool) -> None:
        data = payload.encode() if isinstance(payload, str) else payload
        if len(self._fragments) + len(data) > self._max_bytes:
            self._close_with(1009, f"a message exceeds {self._max_bytes} bytes (`max_request_size`)", 413)
        elif not is_last:
            self._fragments += data
        else:
            if self._fragments:
                data, self._fragments = b"".join((self._fragments, data)), bytearray()
            self._messages.append(message := data.decode() if isinstance(payload, str) else bytes(data))
            self._message_at = self._loop.time()
            self._unread_bytes += len(message) + _MESSAGE_BYTES
            if self._unread_bytes > MAX_UNREAD_BYTES:
                self._transport.pause_reading()
            self._wake()

    async def _wait_for_client(self) -> None:
        """Waits for a message or for room to send, but may also return earlier."""
        if self._is_released:
            raise asyncio.CancelledError
        self._waiters.append(waiter := self._loop.create_future())
        self.state.expires_at = math.inf
        try:
            await waiter
        finally:
            self._waiters.remove(waiter)
            self._renew()

    def _wake(self) -> None:
        for waiter in self._waiters:
            if not waiter.done():
                waiter.set_result(None)

    def _renew(self) -> None:
        if not (self._waiters or self._is_released):
            self.state.expires_at = self._limit.start()

    def _close_with(self, code: int, reason: str = "", status: int = 101) -> None:
        self._output += self.encoder.close(code, reason, status)
        self.flush()

    def _keep_alive(self) -> None:
        if (left := self._message_at + self._max_silence - self._loop.time()) <= 0:
            self._close_with(1001, f"no message for {self._max_silence:g}s (`max_silence`)")
        else:
            self._timer = self._loop.call_later(min(_PING_SECONDS, left), self._keep_alive)
            self._transport.write(self.encoder.frames.ping())
