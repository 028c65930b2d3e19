"""Runs an async `forward` that calls other stages. Other workers do not import this module."""

from mosec._calls.scope import Scope
from mosec._independent.concurrent import ConcurrentLoop, _Call
from mosec.errors import CallError


class CallerLoop(ConcurrentLoop):
    """Gives each request a scope for its calls."""

    async def _run(self, call: _Call) -> None:
        scope = Scope(call.exchange.state, call.exchange.encoder)
        try:
            await super()._run(call)
        finally:
            scope.end()

    def _fail(self, call: _Call, error: BaseException) -> None:
        # If calls in an `asyncio.TaskGroup` fail, the client gets the first error, as with `asyncio.gather`.
        while isinstance(error, ExceptionGroup) and error.split(CallError)[1] is None:
            error = error.exceptions[0]
        super()._fail(call, error)
