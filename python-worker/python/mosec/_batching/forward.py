"""Hot path. Calls a worker's `forward`, which may be async and may take contexts."""

import asyncio
import inspect
from collections.abc import Callable, Coroutine
from typing import Any

from mosec import _old_names
from mosec._batching.keys import BatchKeys, SharedKey
from mosec._requests.signatures import takes_context
from mosec.context import Context
from mosec.worker import Worker

# Maximum time for an interrupted coroutine to clean up.
CLEAN_UP_SECONDS = 1.0


class Forward(_old_names.ForwardMethods):
    """Calls the `forward` of one worker. Inspects its signature only once."""

    def __init__(self, worker: Worker, runner: asyncio.Runner | None = None) -> None:
        """`runner`: has the event loop for coroutines. By default, the first coroutine creates one."""
        self._runner = runner
        # The running coroutine, and the error passed to `interrupt`.
        self._task: asyncio.Task[Any] | None = None
        self._interruption: BaseException | None = None
        self._worker: Any = worker  # its `forward` may have more parameters than that of `Worker`
        self._is_async = inspect.iscoroutinefunction(worker.forward)
        self._batching = worker.max_batch_size > 1
        self.takes_context = takes_context(worker.forward)
        self.keys = BatchKeys(worker)

    def call(self, data: Any, ctx: Any = None) -> Any:
        """Calls `forward` with the data, and with `ctx` if `takes_context`. Looks up the method each time, because
        user code may replace it."""
        result = self._worker.forward(data, ctx=ctx) if self.takes_context else self._worker.forward(data)
        return self.run_coroutine(result) if self._is_async else result

    def warm_up(self, example: Any) -> None:
        """Calls `forward` with an example and empty contexts, once for each batch key."""
        if self.keys.methods and self._batching:
            groups: dict[SharedKey, list[Any]] = {}
            for item in example:
                groups.setdefault(self.keys.of(item, Context()), []).append(item)
            for key, items in groups.items():
                context = Context()
                context._batch_key = key.value
                self.call(items, [context] * len(items))
            return
        is_list = self.takes_context and self._batching
        self.call(example, [Context() for _ in example] if is_list else Context())

    def run_coroutine(self, coroutine: Coroutine[Any, Any, Any]) -> Any:
        """Runs a coroutine of the worker until it completes. All coroutines use the same event loop."""
        loop = self._loop()
        task = None
        try:
            self._interruption = None
            task = self._task = loop.create_task(coroutine)
            return loop.run_until_complete(task)
        except BaseException:
            self._task = None  # must come first: the loop runs again for the clean-up, which must not be interrupted
            # `interrupt` may have stopped the event loop before the coroutine has finished. Cancel the coroutine, so
            # that it does not continue during the next batch.
            if task is not None and not task.done():
                task.cancel()
                loop.run_until_complete(asyncio.wait([task], timeout=CLEAN_UP_SECONDS))
                if self._interruption is not None:
                    raise self._interruption from None
            raise
        finally:
            self._task = None

    def interrupt(self, error: BaseException) -> None:
        """Interrupts the running coroutine. Call this in a signal handler before raising `error`.

        Python raises `error` in the code that is running at that moment. This may be a callback or another task, whose
        errors the event loop catches. Without this method, the coroutine would then continue.
        """
        task = self._task
        if task is None or asyncio.current_task(task.get_loop()) is task:
            return
        self._interruption = error
        task.get_loop().call_soon_threadsafe(self._stop_loop, task)

    def close(self) -> None:
        """Closes the event loop and cancels its remaining tasks."""
        if self._runner is not None:
            self._runner.close()
            self._runner = None

    def _stop_loop(self, task: asyncio.Task[Any]) -> None:
        if self._task is task and not task.done():
            task.get_loop().stop()

    def _loop(self) -> asyncio.AbstractEventLoop:
        if self._runner is None:
            self._runner = asyncio.Runner()
        return self._runner.get_loop()


def with_context(method: Callable[..., Any]) -> Callable[[Any, Context], Any]:
    """Returns a function that calls a method with one request, and with its context if the method takes it."""
    if takes_context(method):
        return lambda data, context: method(data, ctx=context)
    return lambda data, _context: method(data)
