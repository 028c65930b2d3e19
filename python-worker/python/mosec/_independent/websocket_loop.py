"""Runs the `forward` of a `WebSocketWorker` once for each connection. Other workers do not import this module."""

import asyncio
import contextlib
import functools
import inspect
from collections.abc import AsyncIterator
from typing import Any, cast

from mosec._batching.forward import with_context
from mosec._independent.caller import CallerLoop
from mosec._independent.concurrent import _OpenRequest
from mosec._independent.time_limit import TimeLimit
from mosec._independent.websocket import WebSocket
from mosec._options.stage import require, seconds
from mosec.context import Context
from mosec.worker import WebSocketWorker

# Time for which a process that stops waits until the gateway has read a close frame.
_CLOSE_SECONDS = 1.0


class WebSocketCodec:
    """Gives `forward` the messages of a connection. Raises an error if the worker has an invalid setting."""

    def __init__(self, worker: WebSocketWorker, limit: TimeLimit, max_bytes: int) -> None:
        self.forward = with_context(worker.forward)
        name = type(worker).__qualname__
        names = worker.subprotocols
        is_list = isinstance(names, list | tuple) and all(isinstance(each, str) and each for each in names)
        require(is_list, f'expected a list such as ["realtime"] as {name}.subprotocols, found {names!r}')
        max_silence = seconds(f"{name}.max_silence", worker.max_silence)
        self.create_exchange = functools.partial(WebSocket, limit, max_bytes, max_silence)


class WebSocketLoop(CallerLoop):
    """Keeps a request open while `forward` reads and sends messages. Needs a `WebSocketCodec`."""

    async def run_example(self, example: Any) -> None:
        """Runs a connection whose only message is the example."""

        async def messages() -> AsyncIterator[Any]:
            yield example

        result = self._forward(messages(), Context())
        if isinstance(result := await result if inspect.isawaitable(result) else result, AsyncIterator):
            async for _ in result:
                pass

    async def _handle(self, exchange: Any) -> None:
        await super()._handle(exchange)
        exchange.release()
        with contextlib.suppress(TimeoutError):
            await asyncio.wait_for(exchange.disconnected.wait(), _CLOSE_SECONDS)

    async def _respond(self, call: _OpenRequest) -> None:
        socket = cast(WebSocket, call.exchange)
        socket.state.expires_at = self._limit.start()
        call.running = self._forward(socket, socket.context)
        if inspect.isawaitable(call.running):
            call.running = await call.running
        if isinstance(call.running, AsyncIterator):
            async for part in call.running:
                await socket.send(part)
                if socket.has_ended:
                    return
        await socket.send(None if isinstance(call.running, AsyncIterator) else call.running)
        socket.end()

    def _fail(self, call: _OpenRequest, error: BaseException) -> None:
        # A task that reads the messages is often in an `asyncio.TaskGroup`.
        while isinstance(error, ExceptionGroup) and len(error.exceptions) == 1:
            error = error.exceptions[0]
        super()._fail(call, error)
