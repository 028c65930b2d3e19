"""Makes the span of a request the parent of the spans in user code (ADR 72).

Uses the package `opentelemetry` only if user code has imported it, and only for requests whose gateway has traces on.
"""

import contextlib
import re
import sys
from collections.abc import Iterable, Iterator, Sequence
from typing import Any, TypeAlias

#: A `Context` of OpenTelemetry.
TraceContext: TypeAlias = Any

_API = "opentelemetry.trace"
# Same as in crates/telemetry/src/traces/context.rs.
_MARKER = b"mosec-traced:1\n"
_FIELDS = re.compile(rb"^(trace(?:parent|state)):(.*)\n", re.MULTILINE)


def fields(lines: bytes) -> dict[str, str]:
    """Returns `traceparent` and `tracestate` from the header lines of a request, or nothing if traces are off."""
    if _MARKER not in lines:
        return {}
    return {name.decode(): value.decode("latin-1") for name, value in _FIELDS.findall(lines)}


def extract(lines: bytes) -> TraceContext | None:
    """Hot path. Returns the context for the user code of a request, if it needs one."""
    if _API not in sys.modules or not (carrier := fields(lines)):
        return None
    from opentelemetry import context

    return _propagator().extract(carrier, context.get_current())


def enter_task(lines: bytes) -> None:
    """Hot path. Applies the context of a request to the rest of the current task."""
    if parent := extract(lines):
        from opentelemetry import context

        context.attach(parent)


def with_current_span(lines: bytes) -> bytes:
    """Returns the header lines for a call, so that it becomes a child of the span in which user code makes it."""
    carrier: dict[str, str] = {}
    if _API in sys.modules and _MARKER in lines:
        _propagator().inject(carrier)
    if not carrier:
        return lines
    return _FIELDS.sub(b"", lines) + "".join(f"{name}:{value}\n" for name, value in carrier.items()).encode()


@contextlib.contextmanager
def in_batch(name: str, requests: Iterable[bytes]) -> Iterator[None]:
    """Runs a block for the requests with these header lines.

    A span has only one parent. If several are sampled, each gets a span with links, and the block belongs to the first.
    """
    # The items of a list have the same lines.
    parents = [parent for lines in dict.fromkeys(requests) if (parent := extract(lines))]
    if not parents:
        yield
        return
    from opentelemetry import context, trace

    sampled = list(filter(_is_sampled, parents))
    spans = _start_linked_spans(name, sampled) if len(sampled) > 1 else []
    token = context.attach(trace.set_span_in_context(spans[0]) if spans else (sampled or parents)[0])
    try:
        yield
    finally:
        context.detach(token)
        for span in spans:
            span.end()


class Suspended:
    """The context of a request between its steps. It keeps a span open while a generator waits at a `yield`."""

    def __init__(self, context: TraceContext) -> None:
        self.context = context


@contextlib.contextmanager
def resume(requests: Sequence[Suspended]) -> Iterator[None]:
    """Runs one step in the context of the first sampled request. Spans with links would multiply with the steps."""
    from opentelemetry import context

    request = next((each for each in requests if _is_sampled(each.context)), requests[0])
    token = context.attach(request.context)
    try:
        yield
    finally:
        request.context = context.get_current()
        context.detach(token)


def _start_linked_spans(name: str, parents: Sequence[TraceContext]) -> list[Any]:
    from opentelemetry import trace

    tracer, others = trace.get_tracer("mosec"), parents[1:]
    links = [trace.Link(trace.get_current_span(other).get_span_context()) for other in others]
    first = tracer.start_span(name, parents[0], links=links)
    return [first, *(tracer.start_span(name, other, links=[trace.Link(first.get_span_context())]) for other in others)]


def _is_sampled(parent: TraceContext) -> bool:
    from opentelemetry import trace

    return trace.get_current_span(parent).get_span_context().trace_flags.sampled


def _propagator() -> Any:
    """Returns the propagator for W3C's format. User code may have configured another one as the global one."""
    from opentelemetry.trace.propagation.tracecontext import TraceContextTextMapPropagator

    return TraceContextTextMapPropagator()
