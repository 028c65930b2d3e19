"""Runs an async `forward` that calls other stages. Plain workers do not import this module."""

import asyncio

from mosec._calls import waiters
from mosec._calls.callee import InterruptedCallError
from mosec._calls.scope import Scope, Scopes, current
from mosec._independent.codec import Codec
from mosec._independent.concurrent import ConcurrentLoop, _OpenRequest
from mosec._independent.time_limit import TimeLimit
from mosec.errors import CallError
from mosec.worker import Worker


class CallerLoop(ConcurrentLoop):
    """Gives each request a scope for its calls."""

    def __init__(self, worker: Worker, size: int, limit: TimeLimit, codec: Codec) -> None:
        super().__init__(worker, size, limit, codec)
        self._scopes = Scopes(worker, limit.timeout)

    async def _cancel(self, task: asyncio.Task[None]) -> None:
        """Lets a shared task finish first, because asyncio would cancel it together with the request that awaits it."""
        shared = waiters.awaited_by(task)
        if isinstance(shared, asyncio.Task) and self._scopes.is_needed(shared):
            await asyncio.wait([shared], timeout=self._limit.timeout)
        if not self._calls[task].is_cleaning_up:
            task.cancel()

    async def _run(self, call: _OpenRequest) -> None:
        Scope(self._scopes, call.exchange)
        try:
            await super()._run(call)
        finally:
            _end_scope()

    async def _respond(self, call: _OpenRequest) -> None:
        """Runs `forward` again if the stream of a callee breaks before the client has got anything."""
        try:
            return await super()._respond(call)
        except (CallError, ExceptionGroup) as error:
            if not (isinstance(_first_error(error), InterruptedCallError) and call.exchange.restart()):
                raise
        _end_scope()
        Scope(self._scopes, call.exchange, is_repetition=True)
        await super()._respond(call)

    def _fail(self, call: _OpenRequest, error: BaseException) -> None:
        if isinstance(error := _first_error(error), InterruptedCallError):
            call.exchange.interrupt_caller()
        super()._fail(call, error)


def _end_scope() -> None:
    if scope := current.get():
        scope.end()


def _first_error(error: BaseException) -> BaseException:
    """If calls in an `asyncio.TaskGroup` fail, the first error counts, as with `asyncio.gather`."""
    while isinstance(error, ExceptionGroup) and error.split(CallError)[1] is None:
        error = error.exceptions[0]
    return error
