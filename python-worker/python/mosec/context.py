"""Request metadata for `forward`: id, path, method, query, headers, deadline, cancellation and jobs."""

import functools
import math
import time
from collections.abc import Collection, Mapping, Sequence
from types import MappingProxyType
from typing import Any
from urllib.parse import parse_qsl, unquote

from mosec import _facts, _progress, _traces
from mosec._old_names import context_arguments
from mosec.log import internal_logger

# `ITEM_ROUTE_SHIFT` of crates/shm-ring/src/descriptor.rs.
_ROUTE_SHIFT = 16
# The path of each route of the pipeline.
_paths: Sequence[str] = ()


class RequestState:
    """Same as `_native.RequestState`, for requests with a connection. The defaults are those of an example."""

    #: Limits calls even while the request has no deadline.
    max_call_seconds = math.inf

    def __init__(self, number: int = 0, header_lines: bytes = b"", flags: int = 0) -> None:
        self._flags = flags
        self.number = number
        self.header_lines = header_lines
        self.is_cancelled = False
        self.expires_at = math.inf
        #: Set if a call has failed, and another request may be the cause. The value is for the header `SHARED_ERROR`.
        self.shared_error = ""

    def request_id(self) -> int:
        return self.number

    def flags(self) -> int:
        return self._flags

    def headers(self) -> bytes:
        return self.header_lines

    def deadline(self) -> float:
        return self.expires_at

    def cancelled(self) -> bool:
        return self.is_cancelled


class Query(dict[str, str]):
    """The parameters in the query of a URL. If a name is repeated, its last value counts."""

    def __init__(self, text: str = "") -> None:
        #: All names and values, in order.
        self.pairs = parse_qsl(text, keep_blank_values=True)
        super().__init__(self.pairs)

    def getlist(self, name: str) -> list[str]:
        """Returns all values of a parameter, in order."""
        return [value for key, value in self.pairs if key == name]


class Context:
    """One request, passed to `forward` if it has a parameter named `ctx`.

    If the stage batches, `ctx` is a list with one context per item of `data`, in the same order. The methods are
    thread-safe, fast enough for a loop, and can be called after the response has been sent.
    """

    __slots__ = ("_batch_key", "_header_names", "_headers", "_parameters", "_reporter", "_state")
    _batch_key: Any
    _parameters: Mapping[str, Any]

    def __init__(self, state: Any = None, header_names: Collection[str] = (), **old_names: Any) -> None:
        """`state`: a `RequestState` of either kind. `header_names`: the worker's `request_headers`, in lower case."""
        if old_names:
            state, header_names = context_arguments(state, header_names, **old_names)
        self._state = RequestState() if state is None else state
        self._header_names = header_names
        self._headers: Mapping[str, str] | None = None
        self._reporter: _progress.Reporter | None = None

    @property
    def request_id(self) -> str:
        """The request's id: sixteen hexadecimal digits, the same in every stage and in the logs."""
        return f"{self._state.request_id():016x}"

    @property
    def job_id(self) -> str | None:
        """The job's id, or `None` for an ordinary request. All attempts share it, so it can name checkpoints."""
        return None if _progress.send is None else _facts.JOB.find(self._state.headers())

    @property
    def batch_key(self) -> Any:
        """The key that all items of this call of `forward` share, or `None` if no method has `@batch_key`."""
        return getattr(self, "_batch_key", None)

    @property
    def parameters(self) -> Mapping[str, Any]:
        """The `parameters` of a request to a worker with `TensorMixin`. They are equal for all rows of a batch."""
        return getattr(self, "_parameters", {})

    @property
    def key_name(self) -> str | None:
        """The name of the API key that the gateway has checked, or `None` if the route needs none.

        Unlike a header, a client cannot choose it. Later stages, callees and jobs get it too.
        """
        return _facts.KEY_NAME.find(self._state.headers())

    @property
    def path(self) -> str:
        """The path of the client's route, such as `/inference`, also in later stages and callees. Empty in a warmup."""
        if not _paths:
            return ""
        if number := int(self._state.flags()) >> _ROUTE_SHIFT:
            return _paths[number - 1]
        return unquote(_parse_headers(self._state.headers(), ("mosec-path",)).get("mosec-path", ""))

    @property
    def method(self) -> str:
        """The HTTP method, such as `POST`. It is `GET` for a `HEAD` request, whose response loses its body later."""
        return _facts.METHOD.find(self._state.headers()) or "POST"

    @property
    def query(self) -> Query:
        """The decoded parameters in the query of the URL."""
        text = _facts.QUERY.find(self._state.headers()) or ""
        return Query(text.encode("latin-1").decode("utf-8", "replace"))

    @property
    def headers(self) -> Mapping[str, str]:
        """The client headers that are listed in the worker's `request_headers`. Names are in lower case.

        Values are decoded as Latin-1, which preserves every byte. Repeated headers are joined by commas, and cookies by
        semicolons.
        """
        if self._headers is None:
            if not self._header_names and self._state.request_id():
                _warn_of_unlisted_headers()
            self._headers = MappingProxyType(_parse_headers(self._state.headers(), self._header_names))
        return self._headers

    @property
    def traceparent(self) -> str | None:
        """The request's span in the format of W3C's header `traceparent`, or `None` if traces are off."""
        return _traces.fields(self._state.headers()).get("traceparent")

    @property
    def deadline(self) -> float:
        """The request's deadline on the clock of `time.monotonic()`. Each event of a stream extends it."""
        return float(self._state.deadline())

    def remaining(self) -> float:
        """Returns the seconds until the deadline, or zero if it has passed."""
        return max(0.0, self.deadline - time.monotonic())

    def cancelled(self) -> bool:
        """Returns whether the result is no longer needed, because the deadline has passed, the client has disconnected
        or cancelled its job, or the response has been sent. Check it regularly in a long `forward` and stop early."""
        return bool(self._state.cancelled())

    def progress(self, fraction: float) -> None:
        """Reports the finished share of a job, from 0 to 1. Does nothing in an ordinary request.

        Call it as often as you like. Each stage of a route can report, and clients see the latest value. Reports of a
        called stage are ignored, because only its caller knows how many calls the job needs.
        """
        if self._reporter is None:
            self._reporter = self._create_reporter()
        self._reporter.report(fraction)

    def _create_reporter(self) -> _progress.Reporter:
        return _progress.Reporter(self._state.request_id() if self.job_id else None)

    def __repr__(self) -> str:
        return f"<Context of request {self.request_id}>"


@functools.cache
def _warn_of_unlisted_headers() -> None:
    internal_logger().warning("`ctx.headers` is empty: list the names in `request_headers` of the worker's class")


def _parse_headers(lines: bytes, names: Collection[str]) -> dict[str, str]:
    """Parses `name:value` lines. Skips headers that are not in `names`, because they are for other stages."""
    headers: dict[str, str] = {}
    for line in lines.decode("latin-1").split("\n")[:-1]:
        name, _, value = line.partition(":")
        if name in names:
            separator = "; " if name == "cookie" else ", "
            headers[name] = f"{headers[name]}{separator}{value}" if name in headers else value
    return headers
