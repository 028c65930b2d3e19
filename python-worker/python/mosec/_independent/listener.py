"""Accepts the connections of a worker, and reads the request of each."""

import asyncio
import functools
import os
import socket
import struct
import sys
from collections.abc import Callable, Coroutine
from typing import Any, cast

from mosec import _facts
from mosec._batching.forward import CLEAN_UP_SECONDS
from mosec._independent.connection import MAX_UNREAD_BYTES, Exchange, Input
from mosec._native import IS_PORTABLE, Channel
from mosec._process.threads import start_native_thread
from mosec._responses.call_encoder import PROGRESS_HEADER
from mosec.context import RequestState
from mosec.worker import EGRESS, INGRESS, Worker

# Start of a connection: the flags and the length of the payload that follows.
_INPUT_HEADER = struct.Struct("<IQ")
# `ITEM_KEY_NAME` of crates/shm-ring/src/descriptor.rs.
_TRUSTED_KEY_NAME = 32
# The process id, the user and the group of the other end of a socket.
_CREDENTIALS = struct.Struct("iII")
# Maximum size of the head of a request. Gateways accept 64 KiB from clients, and add some headers.
_MAX_HEAD_BYTES = 128 * 1024
_END_OF_HEAD = b"\r\n\r\n"
_IMITATES_MACOS = IS_PORTABLE and sys.platform == "linux"


async def serve_requests(
    channel: Channel,
    worker: Worker,
    handle: Callable[[Exchange], Coroutine[Any, Any, None]],
    create: Callable[..., Exchange] = Exchange,
) -> None:
    """Calls `handle` for each request until the node agent stops the worker. Then closes the remaining connections."""
    loop = asyncio.get_running_loop()
    stopped = asyncio.Event()
    tasks: dict[Exchange, asyncio.Task[None]] = {}
    agent = int(os.environ.get("MOSEC_WORKER_AGENT_PID", 0))  # set if the agent isolates pipelines

    def wait_for_stop() -> None:
        channel.next_batch()  # the worker gets no batches, so this only returns when it has to stop
        loop.call_soon_threadsafe(stopped.set)

    def start(state: RequestState, body: Input, transport: asyncio.Transport) -> Exchange:
        exchange = create(state, body, worker, transport)
        tasks[exchange] = loop.create_task(serve(exchange))
        return exchange

    async def serve(exchange: Exchange) -> None:
        try:
            await handle(exchange)
        finally:
            exchange.close()
            del tasks[exchange]

    path = os.path.join(channel.create_socket_dir(), "worker.sock")
    create_reader = functools.partial(RequestReader, start, agent)
    server = await loop.create_unix_server(create_reader, path, backlog=128 if _IMITATES_MACOS else 4096)
    channel.report_engine_ready(path)
    start_native_thread(wait_for_stop, ())
    await stopped.wait()
    server.close()
    for exchange in tasks:
        exchange.close()
    if tasks:
        await asyncio.wait(list(tasks.values()), timeout=CLEAN_UP_SECONDS)


class RequestReader(asyncio.Protocol):
    """Hot path. Reads the payload from the node agent and the HTTP head from the gateway, and passes the connection on.

    The streams of asyncio would need two more tasks for each request.
    """

    _transport: asyncio.Transport

    def __init__(self, start: Callable[[RequestState, Input, asyncio.Transport], Exchange], agent: int) -> None:
        """`agent`: the ID of the only process that may connect, or 0 if all may."""
        self._start = start
        self._agent = agent
        self._received = bytearray()

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast(asyncio.Transport, transport)
        self._transport.set_write_buffer_limits(high=MAX_UNREAD_BYTES)
        if _IMITATES_MACOS:
            transport.get_extra_info("socket").setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, 4096)  # Linux doubles it
        # Payloads may be pickles, and before Linux 7.1, other pipelines can connect to the socket.
        if self._agent and _peer_process(transport) != self._agent:
            transport.close()

    def data_received(self, data: bytes) -> None:
        self._received += data
        if len(self._received) < _INPUT_HEADER.size:
            return
        flags, length = _INPUT_HEADER.unpack_from(self._received)
        head_start = _INPUT_HEADER.size + length
        head_end = self._received.find(_END_OF_HEAD, head_start)
        if head_end < 0:
            if len(self._received) > head_start + _MAX_HEAD_BYTES:
                raise ValueError(f"the head of a request exceeds {_MAX_HEAD_BYTES} bytes")
            return
        view = memoryview(self._received)
        state, body = _parse(flags, bytes(view[_INPUT_HEADER.size : head_start]), bytes(view[head_start:head_end]))
        exchange = self._start(state, body, self._transport)
        self._transport.set_protocol(exchange)
        if rest := view[head_end + len(_END_OF_HEAD) :]:
            exchange.data_received(bytes(rest))


def _peer_process(transport: asyncio.BaseTransport) -> int:
    if sys.platform != "linux":
        raise NotImplementedError("isolation needs Linux")
    peer = transport.get_extra_info("socket")
    return int(_CREDENTIALS.unpack(peer.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, _CREDENTIALS.size))[0])


def _parse(flags: int, payload: bytes, head: bytes) -> tuple[RequestState, Input]:
    first_line, *header_lines = head.split(b"\r\n")
    lines = [line.partition(b":") for line in header_lines]
    fields = [(name.lower(), value.strip()) for name, _, value in lines]
    headers = dict(fields)
    body = Input(payload, bool(flags & INGRESS), headers.get(b"mosec-stream") == b"false", not flags & EGRESS)
    body.wants_progress = PROGRESS_HEADER in headers
    method, target, _ = first_line.split(b" ", 2)
    fields = _facts.client_headers(fields)
    fields += _facts.from_http(method, target, headers, bool(flags & _TRUSTED_KEY_NAME))
    joined = b"".join([b"%b:%b\n" % field for field in fields])
    return RequestState(int(headers.get(b"x-request-id", b"0"), 16), joined, flags), body
