"""The service of service.py as a bare server. Like ours, its worker gets a connection for each request by default."""

import argparse
import asyncio
import json
from collections.abc import Sequence
from functools import partial
from typing import cast

from bare import Model, serve
from patterns import AMOUNTS, MAX_BATCH_SIZE, respond


class Caller(asyncio.Protocol):
    def __init__(self, callees: Sequence[Model], keeps_connection: bool) -> None:
        self._callees, self._keeps_connection = callees, keeps_connection
        self._received = b""

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast(asyncio.Transport, transport)

    def data_received(self, data: bytes) -> None:
        self._received += data
        if self._received.endswith(b"}"):
            body, self._received = self._received.partition(b"\r\n\r\n")[2], b""
            self._task = asyncio.create_task(self._respond(body))

    async def _respond(self, request: bytes) -> None:
        body = json.dumps(await respond(json.loads(request), self._callees)).encode()
        connection = b"keep-alive" if self._keeps_connection else b"close"
        head = b"HTTP/1.1 200 OK\r\nconnection: %b\r\ncontent-length: %d\r\n\r\n" % (connection, len(body))
        self._transport.write(head + body)
        if not self._keeps_connection:
            self._transport.close()


def add(amount: int, numbers: list[int]) -> list[int]:
    return [number + amount for number in numbers]


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--port", type=int, required=True)
    parser.add_argument("--keep-connections", action="store_true")
    options = parser.parse_args()
    models = [Model(partial(add, amount), MAX_BATCH_SIZE) for amount in AMOUNTS.values()]
    serve(partial(Caller, models, options.keep_connections), f"127.0.0.1:{options.port}")
