"""Decodes a request that has a connection of its own, and writes its response."""

import asyncio
import threading
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Any, NoReturn
from urllib.parse import quote

from mosec import _old_names
from mosec._native import Channel
from mosec._process import gpu_errors
from mosec._requests import typed
from mosec._responses import failure
from mosec._responses.call_encoder import SHARED_ERROR
from mosec._responses.complete import unpack
from mosec._responses.encoder import ResponseEncoder
from mosec._responses.reply_encoder import create_encoder
from mosec.context import Context, RequestState
from mosec.errors import HTTP_STATUS, INFERENCE, INFERENCE_TEXT, RESPONSE, CallError
from mosec.worker import Worker, decode_without_body, header_names, worker_label

# Maximum number of unread bytes before a worker waits for the client.
MAX_UNREAD_BYTES = 1024 * 1024
# Time without data after which a stream of events gets a comment. The first one comes later, because an error has a
# status of its own only if nothing was sent before.
_KEEP_ALIVE_SECONDS = 3.0
_FIRST_KEEP_ALIVE_SECONDS = 15.0


@dataclass
class Input:
    """The encoded data of a request."""

    payload: bytes
    #: Whether the payload is the client's body instead of the result of an earlier stage.
    is_from_client: bool
    #: Whether a header asks for all parts in one response.
    is_single: bool
    #: Whether the response is for another stage instead of a client.
    is_call: bool = False
    wants_progress: bool = False

    def create_encoder(self, worker: Worker) -> ResponseEncoder:
        encoder = create_encoder(worker, self.is_call)
        encoder.reports_progress = self.wants_progress
        return encoder

    def decode(self, worker: Worker, context: Context) -> Any:
        payload = memoryview(self.payload) if worker.zero_copy else bytearray(self.payload)  # as for batches
        if self.is_from_client and not payload:
            return decode_without_body(worker, payload, context)
        return worker.deserialize(payload) if self.is_from_client else worker.deserialize_ipc(payload)


class Exchange(asyncio.Protocol):
    """A request, and the connection for its response.

    The main thread calls `decode`, `add`, `end` and `fail`, because they run user code. The event loop of the
    connection calls the other methods. If it has its own thread, the main thread waits during `flush`.
    """

    def __init__(self, state: RequestState, body: Input, worker: Worker, transport: asyncio.Transport) -> None:
        self.state = state
        self.context = Context(state, header_names(type(worker)))
        self.encoder = body.create_encoder(worker)
        self.encoder.is_single = True  # until `decode`: no comments before the format is known
        #: Set when the response has ended or the client has disconnected.
        self.closed = asyncio.Event()
        #: Set if the request has failed with an error after which the process must be replaced.
        self.fatal_reason: str | None = None
        # Encoded data for the next `flush`. The lock protects it and the encoder from `_keep_alive`.
        self._output = b""
        self._lock = threading.Lock()
        self._body = body
        self._worker = worker
        self._transport = transport
        # Exists while the client has too much unread data.
        self._drained: asyncio.Event | None = None
        self._loop = asyncio.get_running_loop()
        self._keep_alive_at = self._loop.time() + _FIRST_KEEP_ALIVE_SECONDS
        self._timer = self._loop.call_later(_KEEP_ALIVE_SECONDS, self._keep_alive)

    def decode(self) -> Any:
        """Decodes the request. If it contains `"stream": false`, its client gets all parts in one response."""
        data = self._body.decode(self._worker, self.context)
        is_in_body = self._body.is_from_client and typed.wants_single(self._worker, self._body.payload)
        wants_single = self._body.is_single or is_in_body or typed.is_single(data)
        return self.encoder.begin(data, wants_single and not self._body.is_call)

    @property
    def has_ended(self) -> bool:
        """Whether the response takes no more parts."""
        return self.encoder.has_ended or self.state.is_cancelled

    def add(self, part: Any) -> None:
        with self._lock:
            self._output += self.encoder.add(part) or self.encoder.progress()

    def pass_on_progress(self) -> None:
        """Reports the progress of a callee to the caller of this request, if it has one."""
        if output := self.encoder.progress():
            self._output += output
            self.flush()

    def end(self) -> None:
        with self._lock:
            self._output += self.encoder.end()

    def fail(self, error: BaseException, is_shared: bool = False) -> None:
        """Logs an error. Ends the response with it, unless the response has already ended.

        `is_shared`: whether other requests fail with the same call.
        """
        code, payload = failure.report(error, worker_label(self._worker), self.context.request_id)
        self.fatal_reason = self.fatal_reason or gpu_errors.find_fatal(error)
        # With this header, the gateway can convert the text for its client.
        marker = [("mosec-error", str(code))]
        if code == INFERENCE and self.context.job_id and not self._body.is_call:
            marker.append(("mosec-exception", quote(failure.for_operators(error))))
        status, headers, body = unpack(payload) if code == RESPONSE else (HTTP_STATUS[code], marker, payload)
        shared = "step" if is_shared else self.state.shared_error
        self.state.shared_error = ""  # the encoder must not add it again
        if shared and self.context.job_id:
            headers = [*headers, (SHARED_ERROR, shared)]  # the gateway separates these jobs to find the cause
        with self._lock:
            text = body.decode()
            if isinstance(error, CallError) and self.encoder.has_sent_head and not self._body.is_call:
                text = failure.message_of(text)  # the event has JSON of its own around it
            self._output += self.encoder.fail(status, text, headers)

    def interrupt_caller(self) -> None:
        """Breaks off a stream to a caller, which may then repeat its call as if this process had been lost."""
        if self._body.is_call and self.encoder.has_sent_head:
            self.encoder.has_ended = True

    def restart(self) -> bool:
        """Drops the parts that were added. Returns false if that is too late."""
        with self._lock:
            if self.has_ended or self.encoder.has_sent_head:
                return False
            self.encoder = self._body.create_encoder(self._worker)
            return True

    def abort_stream(self) -> None:
        """Ends a stream that has begun with an error. Other requests get no response, so that they run again."""
        with self._lock:
            if self.encoder.has_sent_head:
                self._output += self.encoder.fail(HTTP_STATUS[INFERENCE], INFERENCE_TEXT.decode())

    def flush(self) -> None:
        """Sends the encoded data. Closes the connection if the response has ended."""
        output, self._output = self._output, b""
        if output and not self._transport.is_closing():
            self._keep_alive_at = self._loop.time() + _KEEP_ALIVE_SECONDS
            self._transport.write(output)
        if self.encoder.has_ended:
            self.close()

    @property
    def is_full(self) -> bool:
        """Whether the client has too much unread data."""
        return self._transport.get_write_buffer_size() > MAX_UNREAD_BYTES

    async def drain(self) -> None:
        """Waits until the client has read enough or has disconnected."""
        if self._drained is not None:
            await self._drained.wait()

    def close(self) -> None:
        """Closes the connection after the flushed data. If the response is not complete, the client gets an error."""
        if self.closed.is_set():
            return
        self.state.is_cancelled = True
        self._timer.cancel()
        self._transport.close()
        self.closed.set()

    def data_received(self, data: bytes) -> None:
        self.close()  # the gateway sends nothing after the request

    def eof_received(self) -> None:
        self.close()

    def connection_lost(self, exc: Exception | None) -> None:
        self.close()
        self.resume_writing()

    def pause_writing(self) -> None:
        self._drained = asyncio.Event()

    def resume_writing(self) -> None:
        if self._drained is not None:
            self._drained.set()
            self._drained = None

    def _keep_alive(self) -> None:
        """Keeps the connection of a stream of events open while the worker sends nothing."""
        left = self._keep_alive_at - self._loop.time()
        delay = left if 0 < left < _KEEP_ALIVE_SECONDS else _KEEP_ALIVE_SECONDS
        self._timer = self._loop.call_later(delay, self._keep_alive)
        if left <= 0 and self._lock.acquire(blocking=False):
            try:
                self._output += self.encoder.keep_alive()
                self.flush()
            finally:
                self._lock.release()


def replace_process(channel: Channel, reason: str, started: Sequence[Exchange], flush: Callable[[], None]) -> NoReturn:
    """Ends the streams of a process that has lost its GPU, and has it replaced. `flush`: flushes all of `started`."""
    for exchange in started:
        exchange.abort_stream()
    flush()
    gpu_errors.replace_process(channel, reason, [exchange.state.number for exchange in started])


_old_names.add_to(__name__)
