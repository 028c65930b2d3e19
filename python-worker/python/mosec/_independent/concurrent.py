"""Runs an async `forward` for several requests at the same time, in the event loop of the main thread."""

import asyncio
import contextlib
import contextvars
import inspect
import math
import os
import sys
import sysconfig
import threading
import time
import traceback
from collections.abc import AsyncGenerator, AsyncIterator
from dataclasses import dataclass
from pathlib import Path
from types import FrameType
from typing import Any

from mosec import _old_names, _traces
from mosec._batching.forward import CLEAN_UP_SECONDS
from mosec._independent.codec import Codec, PlainCodec
from mosec._independent.connection import Exchange, replace_process
from mosec._independent.listener import serve_requests
from mosec._independent.loop_time import LoopTime
from mosec._independent.time_limit import TimeLimit
from mosec._modes import debug
from mosec._native import Channel
from mosec._process.ending import exit_if_forked
from mosec._responses.complete import Returned
from mosec._responses.failure import FAILURES
from mosec._responses.reply_encoder import create_encoder
from mosec.context import Context
from mosec.log import current_request_ids, internal_logger
from mosec.worker import Worker, worker_label

# Time for which the event loop may stop before it counts as blocked.
_MAX_BLOCK_SECONDS = 0.25
# Number of checks for blocking calls and expired requests within that time.
_CHECKS_PER_BLOCK = 5
_LIBRARY_DIRECTORIES = tuple(
    os.path.join(path, "")
    for path in (Path(inspect.__file__).parent, sysconfig.get_path("purelib"), Path(__file__).parents[1])
)

# True in the task of a request, and in the tasks that it creates.
_is_in_request = contextvars.ContextVar("is_in_request", default=False)


@dataclass
class _OpenRequest:
    """A request, from its arrival until its `forward` has ended."""

    exchange: Exchange
    #: The coroutine or generator of `forward`.
    running: Any = None
    has_started: bool = False
    is_cleaning_up: bool = False


class ConcurrentLoop:
    """Handles each request in a task of its own."""

    _channel: Channel

    def __init__(self, worker: Worker, size: int, limit: TimeLimit, codec: Codec | None = None) -> None:
        """`size`: maximum number of `forward` calls at the same time."""
        if codec is None:
            codec = PlainCodec(worker)
        self._worker = worker
        self._create_exchange = codec.create_exchange
        self._forward = codec.forward
        self._label = worker_label(worker)
        self._size = size
        self._limit = limit
        # The node agent sends the next request when a connection closes, although its `forward` may still clean up.
        self._slots = asyncio.Semaphore(size)
        self._stuck_slots = 0
        self._calls: dict[asyncio.Task[Any], _OpenRequest] = {}
        self._max_block = min(_MAX_BLOCK_SECONDS, limit.timeout / 2)
        self._checked_at = math.inf
        #: The task that has blocked the event loop since `_checked_at`.
        self._blocker: asyncio.Task[Any] | None = None

    async def run_example(self, example: Any) -> None:
        """Processes an example, and encodes its response."""
        encoder = create_encoder(self._worker)
        result = self._forward(encoder.begin(example), Context())
        if inspect.isawaitable(result):
            result = await result
        if not isinstance(result, AsyncIterator):
            encoder.add(Returned(result))
            return
        async for part in result:
            encoder.add(part)
        encoder.end()

    async def serve(self, channel: Channel, reports_loop_time: bool = False) -> None:
        """Serves requests until the node agent stops the worker."""
        self._channel = channel
        loop = asyncio.get_running_loop()
        self._limit.watch(lambda: self._fail_running_request(loop))
        if not debug.is_on():  # every breakpoint blocks the event loop
            times = LoopTime(self._label, channel.report_loop_time if reports_loop_time else None)
            threading.Thread(target=self._watch_loop, args=(loop, times), daemon=True).start()
        deadlines = asyncio.create_task(self._check_deadlines())
        try:
            await serve_requests(channel, self._worker, self._handle, self._create_exchange)
        finally:
            deadlines.cancel()
            self._checked_at = math.inf
            self._limit.stop()

    def on_alarm(self, signum: int, frame: Any) -> bool:
        """Raises an error in a request that has blocked the event loop for the whole time limit."""
        return _is_in_request.get() and asyncio.current_task() is not None and self._limit.on_alarm(signum, frame)

    async def _handle(self, exchange: Exchange) -> None:
        """Runs a request. Cancels it if its connection closes first, because of the client or the time limit."""
        call = _OpenRequest(exchange)
        exchange.state.expires_at = time.monotonic() + self._limit.timeout
        task = asyncio.create_task(self._run(call))
        task.add_done_callback(lambda _: exchange.close())
        self._calls[task] = call
        await exchange.closed.wait()
        if not call.is_cleaning_up:
            await self._cancel(task)
        if not task.done():
            await asyncio.wait([task], timeout=CLEAN_UP_SECONDS)
        if not task.done():
            await self._wait_for_stuck_call(call, task)
        del self._calls[task]

    async def _cancel(self, task: asyncio.Task[None]) -> None:
        task.cancel()

    async def _wait_for_stuck_call(self, call: _OpenRequest, task: asyncio.Task[None]) -> None:
        place = _place(getattr(call.running, "ag_frame", None) or getattr(call.running, "cr_frame", None))
        internal_logger().warning(
            "%s a cancelled request still runs after %gs and keeps its slot, at %s",
            self._label,
            CLEAN_UP_SECONDS,
            place,
            extra={"request_id": call.exchange.context.request_id},
        )
        self._stuck_slots += 1
        if self._stuck_slots == self._size:
            self._limit.restart_process(f"cancelled requests that do not end have all slots, the last one at {place}")
        await asyncio.wait([task])
        self._stuck_slots -= 1

    async def _run(self, call: _OpenRequest) -> None:
        _is_in_request.set(True)
        context = call.exchange.context  # tasks that outlive the request must not keep its payload
        current_request_ids.set(lambda: context.request_id)
        _traces.enter_task(call.exchange.state.header_lines)
        async with self._slots:
            call.has_started = True
            try:
                await self._respond(call)
            except FAILURES as error:
                self._fail(call, error)
            call.is_cleaning_up = True
            was_cancelled = call.exchange.state.is_cancelled
            self._limit.start()  # the next task gets the full time, also if this one has blocked the event loop
            call.exchange.flush()
            if isinstance(call.running, AsyncGenerator):
                try:
                    await _close(call.running, was_cancelled)
                except FAILURES as error:
                    self._fail(call, error)

    async def _respond(self, call: _OpenRequest) -> None:
        exchange, state = call.exchange, call.exchange.state
        state.expires_at = self._limit.start()
        call.running = self._forward(exchange.decode(), exchange.context)
        if inspect.isawaitable(call.running):
            call.running = await call.running
        if not isinstance(call.running, AsyncIterator):
            exchange.add(Returned(call.running))
            return
        async for part in call.running:
            exchange.add(part)
            if exchange.has_ended:
                return
            exchange.flush()
            state.expires_at = math.inf
            # This always pauses, because a generator without `await` would otherwise stop all other requests.
            await (exchange.drain() if exchange.is_full else asyncio.sleep(0))
            if exchange.has_ended:
                return
            state.expires_at = self._limit.start()
        exchange.end()

    def _fail(self, call: _OpenRequest, error: BaseException) -> None:
        """Fails the request of the current task, unless the error is only the cancellation of this task."""
        exit_if_forked()
        task = asyncio.current_task()
        if not (isinstance(error, asyncio.CancelledError) and task is not None and task.cancelling()):
            call.exchange.fail(error)
        if reason := call.exchange.fatal_reason:
            started = [other.exchange for other in self._calls.values() if other.has_started]

            def flush() -> None:
                for exchange in started:
                    exchange.flush()

            replace_process(self._channel, reason, started, flush)

    def _expire(self, call: _OpenRequest) -> None:
        call.exchange.fail(self._limit.error())
        call.exchange.flush()

    async def _check_deadlines(self) -> None:
        """Fails expired requests. Time in which another task has blocked the event loop does not count."""
        while True:
            latest = self._limit.start()
            now = time.monotonic()
            pause, blocker = now - self._checked_at, self._blocker
            self._checked_at, self._blocker = now, None
            for task, call in self._calls.items():
                state = call.exchange.state
                if pause > self._max_block and task is not blocker and state.expires_at < latest:
                    state.expires_at = min(state.expires_at + pause, latest)
                if state.expires_at <= now and not call.exchange.has_ended:
                    self._expire(call)
            await asyncio.sleep(self._max_block / _CHECKS_PER_BLOCK)

    def _watch_loop(self, loop: asyncio.AbstractEventLoop, times: LoopTime) -> None:
        """Samples the event loop, and logs the line that blocks it. Runs in a thread of its own."""
        interval = self._max_block / _CHECKS_PER_BLOCK
        while True:
            time.sleep(interval)
            task = asyncio.current_task(loop)
            place = None if task is None else _place(sys._current_frames().get(threading.main_thread().ident or 0))
            if self._calls:
                times.add(interval, place)
            if task is not None and self._blocker is None and time.monotonic() - self._checked_at > self._max_block:
                self._blocker = task
                call = self._calls.get(task)
                internal_logger().warning(
                    "%s a blocking call delays %d other requests: move it to `asyncio.to_thread`, at %s",
                    self._label,
                    len(self._calls) - (task in self._calls),
                    place,
                    extra={"request_id": call and call.exchange.context.request_id},
                )

    def _fail_running_request(self, loop: asyncio.AbstractEventLoop) -> None:
        """Responds to a request that hangs, so that it is not retried. The event loop no longer runs at this time."""
        task = asyncio.current_task(loop)
        if task in self._calls:
            self._expire(self._calls[task])


async def _close(generator: AsyncGenerator[Any, None], was_cancelled: bool) -> None:
    """Ends a generator that waits at a `yield`. Drops a part that it yields during its clean-up."""
    if was_cancelled:
        with contextlib.suppress(asyncio.CancelledError, StopAsyncIteration):
            await generator.athrow(asyncio.CancelledError())
    await generator.aclose()


def _place(frame: FrameType | None) -> str:
    """Describes the innermost line of a stack that is not in a library, or else its innermost line."""
    if frame is None:
        return "an unknown line"
    stack = traceback.extract_stack(frame, sys.maxsize)  # overrides `sys.tracebacklimit`
    own = [entry for entry in stack if not entry.filename.startswith(("<", *_LIBRARY_DIRECTORIES))]
    entry = (own or stack)[-1]
    return f"{entry.filename}:{entry.lineno}: {entry.line}"


_old_names.add_to(__name__)
