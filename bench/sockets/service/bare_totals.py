"""The service of totals.py as a bare server. Argument: its address."""

import asyncio
import json
import os
import sys
from functools import partial
from typing import cast

from bare import Model, serve
from checksums import MAX_BATCH_SIZE, predict
from wsproto.frame_protocol import FrameProtocol, Opcode
from wsproto.utilities import generate_accept_token

ACCEPT = (
    b"HTTP/1.1 101 Switching Protocols\r\nupgrade: websocket\r\nconnection: upgrade\r\nsec-websocket-accept: %b\r\n\r\n"
)


class Totals(asyncio.Protocol):
    def __init__(self, model: Model) -> None:
        self._model = model
        self._frames = FrameProtocol(client=False, extensions=[])
        self._messages: asyncio.Queue[bytes] = asyncio.Queue()
        self._message = b""
        self._task: asyncio.Task[None] | None = None

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast(asyncio.Transport, transport)

    def data_received(self, data: bytes) -> None:
        if self._task is None:  # nginx writes the whole head at once
            key = data.partition(b"Sec-WebSocket-Key:")[2].split()[0]
            self._transport.write(ACCEPT % generate_accept_token(key))
            self._task = asyncio.create_task(self._answer())
            return
        self._frames.receive_bytes(data)
        for frame in self._frames.received_frames():
            if frame.opcode is Opcode.CLOSE:
                self._transport.write(self._frames.close(1000))
                self._transport.close()
                self._task.cancel()
                return
            self._message += cast(bytes, frame.payload)
            if frame.message_finished:
                self._messages.put_nowait(self._message)
                self._message = b""

    async def _answer(self) -> None:
        total = 0
        while True:
            checksum, batch = await self._model(await self._messages.get())
            total += checksum
            self._transport.write(self._frames.send_data(json.dumps({"total": total, "batch": batch})))


if __name__ == "__main__":
    forward = partial(predict, milliseconds=float(os.environ["MODEL_MS"]))
    serve(partial(Totals, Model(forward, MAX_BATCH_SIZE)), sys.argv[1])
