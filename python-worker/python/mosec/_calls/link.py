"""Exchanges the frames of all calls with the node agent. node-agent/src/calls/frame.rs describes them."""

import asyncio
import socket
import struct
from collections import deque
from collections.abc import Callable
from typing import Any

# The size of the body, the kind, the code, the value, and the number of the call.
_HEADER = struct.Struct("<IBBHQ")
# Start of the body of `_CALL`: the request id, the timeout in ms, and the size of the header lines.
_CALL_START = struct.Struct("<QII")
_MAX_TIMEOUT_MS = 2**32 - 1
# Kinds of frames to the agent, and from it.
_CALL, _CANCEL, _READ = 1, 2, 3
RESULT, HEAD, DATA, END, TIMING, INTERRUPTED, PROGRESS = 1, 2, 3, 4, 5, 6, 7
# The code of `_CALL` that asks for `PROGRESS`.
_WANTS_PROGRESS = 1
# Read data is confirmed in steps of this size. The agent sends four times as much in advance.
_CONFIRM_BYTES = 256 * 1024

#: The kind, the code, the value and the body.
Frame = tuple[int, int, int, bytes]


class Call:
    """The frames of one response that were not read yet."""

    __slots__ = ("_frames", "_is_closed", "_link", "_number", "_unconfirmed", "_waiter")

    def __init__(self, link: "Link", number: int) -> None:
        self._link = link
        self._number = number
        self._frames: deque[Frame] = deque()
        self._waiter: asyncio.Future[None] | None = None
        self._unconfirmed = 0
        self._is_closed = False

    async def next_frame(self) -> Frame:
        """Raises `CancelledError` if the call is closed."""
        if not self._frames:
            if self._is_closed:
                raise asyncio.CancelledError
            self._waiter = self._link.loop.create_future()
            await self._waiter
        frame = self._frames.popleft()
        if frame[0] == DATA:
            self._unconfirmed += len(frame[3])
            if self._unconfirmed >= _CONFIRM_BYTES:
                self._link.confirm(self._number, self._unconfirmed)
                self._unconfirmed = 0
        return frame

    def add(self, frame: Frame) -> None:
        self._frames.append(frame)
        if self._waiter is not None and not self._waiter.done():
            self._waiter.set_result(None)

    def close(self) -> None:
        """Cancels the call, unless its response is complete."""
        self._is_closed = True
        self._link.cancel(self._number)
        if self._waiter is not None:
            self._waiter.cancel()


class Link(asyncio.Protocol):
    """The socket that this process has inherited. Only the thread of its event loop may use it."""

    loop: asyncio.AbstractEventLoop
    _transport: Any

    def __init__(self, restart_process: Callable[[str], None]) -> None:
        self._restart_process = restart_process
        self._calls: dict[int, Call] = {}
        self._last_number = 0
        self._input = bytearray()
        self._output: list[bytes] = []

    async def connect(self, descriptor: int) -> None:
        self.loop = asyncio.get_running_loop()
        self._transport, _ = await self.loop.create_unix_connection(lambda: self, sock=socket.socket(fileno=descriptor))

    def open(self, callee: int, request_id: int, seconds: float, lines: bytes, payload: bytes) -> Call:
        """Starts a call. The agent fails it unless its response begins or progresses within `seconds`."""
        number = self._last_number = self._last_number + 1
        call = self._calls[number] = Call(self, number)
        header = _HEADER.pack(_CALL_START.size + len(lines) + len(payload), _CALL, _WANTS_PROGRESS, callee, number)
        timeout = int(min(seconds * 1000 + 1, _MAX_TIMEOUT_MS))
        self._send(header, _CALL_START.pack(request_id, timeout, len(lines)), lines, payload)
        return call

    def cancel(self, number: int) -> None:
        if self._calls.pop(number, None) is not None:
            self._send(_HEADER.pack(0, _CANCEL, 0, 0, number))

    def confirm(self, number: int, size: int) -> None:
        self._send(_HEADER.pack(4, _READ, 0, 0, number), size.to_bytes(4, "little"))

    def data_received(self, data: bytes) -> None:
        self._input += data
        start = 0
        with memoryview(self._input) as view:
            while (body := start + _HEADER.size) <= len(view):
                size, kind, code, value, number = _HEADER.unpack_from(view, start)
                if body + size > len(view):
                    break
                start = body + size
                call = self._calls.pop(number, None) if kind in (RESULT, END, INTERRUPTED) else self._calls.get(number)
                if call is not None:
                    call.add((kind, code, value, bytes(view[body:start])))
        del self._input[:start]

    def connection_lost(self, exc: Exception | None) -> None:
        if self._calls:  # otherwise, the agent may be stopping this worker
            self._restart_process("the node agent has closed the socket for calls")

    def _send(self, *pieces: bytes) -> None:
        """Joins the frames of one round of the event loop, so that the calls of a fan-out fill batches."""
        if not self._output:
            self.loop.call_soon(self._flush)
        self._output += pieces

    def _flush(self) -> None:
        pieces, self._output = self._output, []
        if self._transport.is_closing():
            self.connection_lost(None)
        else:
            self._transport.write(b"".join(pieces))
