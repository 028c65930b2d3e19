"""Runs an async `forward` that calls other stages. Other workers do not import this module."""

from mosec._calls.callee import InterruptedCallError
from mosec._calls.scope import Scope, current
from mosec._independent.concurrent import ConcurrentLoop, _Call
from mosec.errors import CallError


class CallerLoop(ConcurrentLoop):
    """Gives each request a scope for its calls."""

    async def _run(self, call: _Call) -> None:
        Scope(call.exchange.state, call.exchange.encoder)
        try:
            await super()._run(call)
        finally:
            _end_scope()

    async def _respond(self, call: _Call) -> None:
        """Runs `forward` again if the stream of a callee breaks before the client has got anything."""
        try:
            return await super()._respond(call)
        except (CallError, ExceptionGroup) as error:
            if not (isinstance(_first_error(error), InterruptedCallError) and call.exchange.restart()):
                raise
        _end_scope()
        Scope(call.exchange.state, call.exchange.encoder, is_repetition=True)
        await super()._respond(call)

    def _fail(self, call: _Call, error: BaseException) -> None:
        super()._fail(call, _first_error(error))


def _end_scope() -> None:
    if scope := current.get():
        scope.end()


def _first_error(error: BaseException) -> BaseException:
    """If calls in an `asyncio.TaskGroup` fail, the first error counts, as with `asyncio.gather`."""
    while isinstance(error, ExceptionGroup) and error.split(CallError)[1] is None:
        error = error.exceptions[0]
    return error
