"""Ties calls to the request whose `forward` makes them."""

import contextvars
import re

from mosec._calls.link import Call
from mosec._calls.slots import Slots
from mosec._calls.timing import Timing
from mosec._responses.encoder import ResponseEncoder
from mosec.context import RequestState

_TRACE_CONTEXT = re.compile(rb"\n((?:traceparent|tracestate|mosec-traced):[^\n]{0,512})(?=\n)")
_JOB = re.compile(rb"\n(@job:[^\n]{0,512}\n)")
# Further lines are dropped, so that a client cannot make the headers of a call too large.
_MAX_TRACE_LINES = 8


class Scope:
    """The calls of one request. Applies to the task that creates it, and to the tasks that this one starts."""

    def __init__(self, state: RequestState, encoder: ResponseEncoder, is_repetition: bool = False) -> None:
        self.state = state
        #: Whether `forward` runs again after an interrupted call.
        self.is_repetition = is_repetition
        self.has_ended = False
        self.calls: set[Call] = set()
        #: By the index of the callee.
        self.slots: dict[int, Slots] = {}
        received = b"\n" + state.header_lines
        #: The headers that each callee gets.
        self.lines = b"".join([line + b"\n" for line in _TRACE_CONTEXT.findall(received)[:_MAX_TRACE_LINES]])
        if job := _JOB.search(received):
            self.lines += job[1]
        self.timing: Timing | None = None
        if b"\nmosec-trace:" in received:
            self.lines += b"mosec-trace:1\n"
            self.timing = Timing()
            encoder.late_headers = self.timing.headers
        current.set(self)

    def end(self) -> None:
        """Cancels the open calls."""
        self.has_ended = True
        for call in self.calls:
            call.close()


current: contextvars.ContextVar[Scope | None] = contextvars.ContextVar("scope", default=None)
