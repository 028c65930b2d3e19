"""Ties calls to the request whose `forward` makes them, and cancels those that it leaves behind."""

import asyncio
import contextvars
import re
import time
import weakref
from typing import Any, Protocol
from urllib.parse import quote

from mosec import _facts
from mosec._calls import kept, waiters
from mosec._calls.link import Call
from mosec._calls.slots import Slots
from mosec._calls.timing import Timing
from mosec._responses.call_encoder import SHARED_ERROR
from mosec._responses.encoder import ResponseEncoder
from mosec.context import Context, RequestState

_TRACE_CONTEXT = re.compile(rb"\n((?:traceparent|tracestate|mosec-traced):[^\n]{0,512})(?=\n)")
# Gateways before release 0.3 let a client set the ID of a job.
_MAX_JOB_LINE_BYTES = 512
# Further lines are dropped, so that a client cannot make the headers of a call too large.
_MAX_TRACE_LINES = 8


class CallingRequest(Protocol):
    """The part of an `Exchange` that calls need."""

    state: RequestState
    context: Context
    encoder: ResponseEncoder

    def pass_on_progress(self) -> None: ...


class Scopes:
    """The scopes of a process. Requests may share a task, for example through a cache, and with it its calls."""

    def __init__(self, worker: object, timeout: float) -> None:
        self.timeout = timeout
        #: By the task of the request.
        self.running: dict[Any, Scope] = {}
        #: Scopes whose request has ended, but which may have open calls.
        self.ended: set[Scope] = set()
        self._worker = worker
        # The results of `waiters.kept_by` in this turn of the event loop, by its limit.
        self._searches: dict[int, waiters.Kept] = {}
        # Futures that only a long search has found. They count as kept until they end.
        self._found_late: weakref.WeakSet[asyncio.Future[Any]] = weakref.WeakSet()

    def waiting_for(self, task: Any) -> list["Scope"]:
        """Returns the requests that wait for a task."""
        scopes = map(self.running.get, [task] if task in self.running else waiters.with_waiters(task))
        return [scope for scope in scopes if scope and not scope.state.is_cancelled]

    def is_needed(self, task: Any) -> bool:
        """Returns whether a request waits for a task, or the worker keeps it for later ones."""
        if not (futures := waiters.with_waiters(task)):
            return False
        if self.waiting_for(task):
            return True
        futures = futures.difference(self.running)
        if any(future in kept.tasks or future in self._found_late for future in futures):
            return True
        if futures & self._search(waiters.NEWEST_ITEMS).futures:
            return True
        if task.cancelling():  # the usual case after a disconnect, which must not cost a long search
            return False
        search = self._search(waiters.MAX_ITEMS)
        # It is better to finish a forgotten call than to cancel a kept one.
        found = futures & search.futures if search.is_complete else futures
        self._found_late.update(found)
        return bool(found)

    def _search(self, max_items: int) -> waiters.Kept:
        """Returns the futures that the worker keeps. One search serves all calls of a fan-out."""
        if max_items not in self._searches:
            self._searches[max_items] = waiters.kept_by(self._worker, max_items)
            asyncio.get_running_loop().call_soon(self._searches.clear)
        return self._searches[max_items]

    def cancel_unneeded_calls(self) -> None:
        self._searches.clear()
        self.ended = {scope for scope in self.ended if scope.calls}
        for scope in self.ended:
            for call, task in list(scope.calls.items()):
                if task is scope.task or not self.is_needed(task):
                    call.close()
                    del scope.calls[call]


class Scope:
    """The calls of one request. Applies to the task that creates it, and to the tasks that this one starts."""

    def __init__(self, scopes: Scopes, request: CallingRequest, is_repetition: bool = False) -> None:
        state = self.state = request.state
        self.task = asyncio.current_task()
        self._scopes = scopes
        # `None` after the end, because a task that outlives the request must not keep its payload.
        self._request: CallingRequest | None = request
        #: Whether `forward` runs again after an interrupted call.
        self.is_repetition = is_repetition
        #: The open calls, and the task of each.
        self.calls: dict[Call, Any] = {}
        #: The header for `ctx.path` of a called worker.
        self.path_line = f"mosec-path:{quote(request.context.path)}\n".encode()
        #: By the index of the callee.
        self.slots: dict[int, Slots] = {}
        received = b"\n" + state.header_lines
        #: The headers that each callee gets.
        self.lines = b"".join([line + b"\n" for line in _TRACE_CONTEXT.findall(received)[:_MAX_TRACE_LINES]])
        job_line = _facts.JOB.find_line(state.header_lines)
        if len(job_line) <= _MAX_JOB_LINE_BYTES:
            self.lines = job_line + self.lines  # agents of 0.3.0 read it only in the first line
        #: The header for `ctx.key_name` of a called worker.
        self.key_line = _facts.KEY_NAME.find_line(state.header_lines)
        self.timing: Timing | None = None
        if b"\nmosec-trace:" in received:
            self.lines += b"mosec-trace:1\n"
            self.timing = Timing()
            request.encoder.late_headers = self.timing.headers
        scopes.running[self.task] = self
        current.set(self)

    def may_call(self) -> bool:
        """Returns whether the current task may start a call."""
        return self._request is not None or self._scopes.is_needed(asyncio.current_task())

    def seconds_left(self) -> float:
        """Returns the timeout for a new call."""
        left = min(self.state.expires_at - time.monotonic(), self.state.max_call_seconds)
        return max(0.0, left) if self._request else self._scopes.timeout

    def add(self, call: Call) -> None:
        self.calls[call] = asyncio.current_task()
        if self._request is None:
            self._scopes.ended.add(self)

    def record_shared_error(self, mark: str) -> None:
        """Marks the response of a job, even if `forward` raises another error or returns a `Response`."""
        state, request = self.state, self._request
        if not (request and request.context.job_id) or state.shared_error == "engine":
            return
        state.shared_error = mark
        others = self.timing.headers if self.timing else list
        request.encoder.late_headers = lambda: [*others(), (SHARED_ERROR, mark)] if state.shared_error else others()

    def record_progress(self) -> None:
        """Renews the timeout of this request and of all that wait for the current task, as if they had yielded."""
        deadline = time.monotonic() + self._scopes.timeout
        for scope in {self, *self._scopes.waiting_for(asyncio.current_task())}:
            if scope._request:
                scope.state.expires_at = max(scope.state.expires_at, deadline)
                scope._request.pass_on_progress()

    def end(self) -> None:
        """Cancels the calls that only this request has needed. Later calls belong to no trace, job or key."""
        self._request, self.lines, self.key_line, self.is_repetition = None, b"", b"", False
        del self._scopes.running[self.task]
        self._scopes.ended.add(self)
        self._scopes.cancel_unneeded_calls()
        self.task = None


current: contextvars.ContextVar[Scope | None] = contextvars.ContextVar("scope", default=None)
