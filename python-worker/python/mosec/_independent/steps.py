"""Runs the steps of a `StepWorker`, or a synchronous `forward` that yields, in the main thread."""

import asyncio
import contextlib
import functools
import queue
import threading
import traceback
from collections import deque
from collections.abc import Generator, Iterator, Sequence
from dataclasses import dataclass
from typing import Any

from mosec import _old_names, _traces
from mosec._batching.forward import with_context
from mosec._independent.connection import Exchange, replace_process
from mosec._independent.listener import serve_requests
from mosec._independent.time_limit import TimeLimit
from mosec._native import Channel
from mosec._responses.complete import GeneratorResult, Returned
from mosec._responses.encoder import ResponseEncoder
from mosec._responses.failure import FAILURES
from mosec._responses.reply_encoder import create_encoder
from mosec._results.batch import batch_results
from mosec.context import Context
from mosec.log import MAX_IDS, current_request_ids
from mosec.response import Response
from mosec.worker import Done, StepWorker, Worker

_NOT_DECODED = object()


class _GeneratorSteps(StepWorker):
    """Presents a synchronous `forward` as steps. Each step returns the next part."""

    def __init__(self, worker: Worker) -> None:
        self._forward = with_context(worker.forward)

    def start(self, data: Any, ctx: Any = None) -> Iterator[Any]:
        result = self._forward(data, ctx)
        if isinstance(result, Generator):
            return _with_result(result)
        return result if isinstance(result, Iterator) else iter([Returned(result)])

    def step(self, states: Sequence[Iterator[Any]]) -> Sequence[Any]:
        return [next(parts, Done()) for parts in states]

    def end(self, state: Iterator[Any]) -> None:
        if isinstance(state, Generator):
            state.close()


def _with_result(generator: Generator[Any, None, Any]) -> Iterator[Any]:
    """Yields the parts of a generator, and then its result. Without parts, the result is the complete response."""
    has_parts = False
    with contextlib.closing(generator):
        while True:
            try:
                part = next(generator)
            except StopIteration as stop:
                result = stop.value
                break
            has_parts |= part is not None
            yield part
    if result is not None:
        yield result if has_parts or isinstance(result, (Response, BaseException)) else GeneratorResult(result)


@dataclass(eq=False)
class _SteppedRequest:
    """A request, from its arrival until its state has ended."""

    exchange: Exchange
    data: Any = _NOT_DECODED
    state: Any = None
    #: Set while the client has too much unread data.
    drain_task: asyncio.Task[None] | None = None
    trace: _traces.Suspended | None = None


class StepLoop:
    """Runs all user code in the main thread. An event loop in another thread receives requests and sends responses."""

    _io: asyncio.AbstractEventLoop
    _channel: Channel

    def __init__(self, worker: Worker, limit: TimeLimit) -> None:
        self._worker = worker
        self._steps = worker if isinstance(worker, StepWorker) else _GeneratorSteps(worker)
        self._start = with_context(self._steps.start)
        self._size = worker.max_batch_size
        self._limit = limit
        #: Requests that have not started, oldest first. Both threads use it, but only with atomic operations.
        self._waiting: dict[_SteppedRequest, None] = {}
        self._running: list[_SteppedRequest] = []
        #: The request that `can_start` has rejected since the last one ended.
        self._rejected: _SteppedRequest | None = None
        #: The requests for which user code runs at the moment.
        self._current: list[_SteppedRequest] = []
        self._changed = threading.Event()
        self._is_stopped = False
        self._has_traces = False
        self._fatal_reason: str | None = None

    def run_examples(self, examples: Sequence[Any]) -> None:
        """Processes examples together, as far as they fit into a batch, and encodes their responses."""
        encoders = deque(create_encoder(self._worker) for _ in examples)
        waiting = deque(encoder.begin(example) for encoder, example in zip(encoders, examples, strict=True))
        states: dict[ResponseEncoder, Any] = {}
        try:
            while waiting or states:
                while waiting and len(states) < self._size and (not states or self._steps.can_start(waiting[0])):
                    states[encoders.popleft()] = self._start(waiting.popleft(), Context())
                for encoder, result in zip(list(states), self._results(list(states.values())), strict=True):
                    encoder.add(result.part if isinstance(result, Done) else result)
                    if isinstance(result, Done):
                        encoder.end()
                    if encoder.has_ended:
                        self._steps.end(states.pop(encoder))
        finally:
            for state in states.values():
                self._steps.end(state)

    def serve(self, channel: Channel) -> None:
        """Serves requests until the node agent stops the worker."""
        self._channel = channel
        self._io = asyncio.new_event_loop()
        threading.Thread(target=self._run_io, args=(channel,), daemon=True).start()
        self._limit.watch(lambda: self._fail(self._current, self._limit.error()))
        current_request_ids.set(lambda: ",".join(call.exchange.context.request_id for call in self._current[:MAX_IDS]))
        while not self._is_stopped:
            self._end([call for call in self._running if call.exchange.has_ended])
            self._start_waiting()
            if calls := [call for call in self._running if call.drain_task is None]:
                self._step(calls)
            else:
                self._changed.wait()
                self._changed.clear()
        self._end(self._running.copy())

    def _start_waiting(self) -> None:
        for call in self._waiting.copy():
            if len(self._running) == self._size or call is self._rejected:
                return
            if call.exchange.has_ended:
                continue
            if parent := _traces.extract(call.exchange.state.header_lines):
                call.trace, self._has_traces = _traces.Suspended(parent), True
            with self._user_code([call]):
                if call.data is _NOT_DECODED:
                    call.data = call.exchange.decode()
                if self._running and not self._steps.can_start(call.data):
                    self._rejected = call
                    return
                call.state = self._start(call.data, call.exchange.context)
                self._running.append(call)
            self._waiting.pop(call, None)

    def _step(self, calls: list[_SteppedRequest]) -> None:
        with self._user_code(calls):
            for call, result in zip(calls, self._results([call.state for call in calls]), strict=True):
                try:
                    call.exchange.add(result.part if isinstance(result, Done) else result)
                    if isinstance(result, Done):
                        call.exchange.end()
                except FAILURES as error:
                    call.exchange.fail(error)
                    self._fatal_reason = self._fatal_reason or call.exchange.fatal_reason
        self._flush(calls)

    def _results(self, states: list[Any]) -> Sequence[Any]:
        count = len(states)
        results = batch_results(self._steps.step(states), count, "step")
        if any(result is Done for result in results):
            raise TypeError("step returned the class Done: write `Done()`")
        return results

    def _end(self, calls: list[_SteppedRequest]) -> None:
        for call in calls:
            self._running.remove(call)
            self._rejected = None
            with self._user_code([call]):
                self._steps.end(call.state)

    @contextlib.contextmanager
    def _user_code(self, calls: list[_SteppedRequest]) -> Iterator[None]:
        """Runs a block with the time limit of the stage. If it raises an error, these requests fail."""
        self._current = calls
        try:
            try:
                deadline = self._limit.start()
                for call in calls:
                    call.exchange.state.expires_at = deadline
                if self._has_traces and (traces := [call.trace for call in calls if call.trace]):
                    with _traces.resume(traces):
                        yield
                else:
                    yield
            finally:
                self._limit.stop()
        except FAILURES as error:
            self._fail(calls, error)
        self._current = []
        if self._fatal_reason:
            started = list({*calls, *self._running})
            exchanges = [call.exchange for call in started]
            replace_process(self._channel, self._fatal_reason, exchanges, functools.partial(self._flush, started))

    def _fail(self, calls: list[_SteppedRequest], error: BaseException) -> None:
        for call in calls:
            call.exchange.fail(error, is_shared=len(calls) > 1)
            self._fatal_reason = self._fatal_reason or call.exchange.fatal_reason
        self._flush(calls)

    def _flush(self, calls: list[_SteppedRequest]) -> None:
        """Sends the encoded data, and waits for the other thread but not for clients.

        Without waiting, data could pile up between the threads, and a step that holds the interpreter lock would delay
        the parts of the previous one.
        """
        done: queue.SimpleQueue[None] = queue.SimpleQueue()
        self._io.call_soon_threadsafe(self._write, calls, done)
        done.get()

    # The following methods run in the thread of the event loop.

    def _run_io(self, channel: Channel) -> None:
        try:
            self._io.run_until_complete(serve_requests(channel, self._worker, self._handle))
        except Exception:
            self._limit.restart_process(traceback.format_exc())
        self._is_stopped = True
        self._changed.set()
        self._io.run_forever()  # the last step may still call `_flush`

    async def _handle(self, exchange: Exchange) -> None:
        call = _SteppedRequest(exchange)
        self._waiting[call] = None
        self._changed.set()
        await exchange.closed.wait()
        self._waiting.pop(call, None)
        self._changed.set()

    def _write(self, calls: list[_SteppedRequest], done: queue.SimpleQueue[None]) -> None:
        try:
            for call in calls:
                call.exchange.flush()
                if not call.exchange.has_ended and call.exchange.is_full:
                    call.drain_task = asyncio.create_task(self._wait_for_client(call))
        finally:
            done.put(None)

    async def _wait_for_client(self, call: _SteppedRequest) -> None:
        await call.exchange.drain()
        call.drain_task = None
        self._changed.set()


_old_names.add_to(__name__)
