"""Hot path. Lets the requests of a worker with `check_rows` share calls, until rows affect each other (ADR 98)."""

import math
import time
from collections.abc import Callable
from typing import Any

import numpy as np

from mosec import _status, errors
from mosec._batching.out_of_memory import is_out_of_memory
from mosec._process import gpu_errors
from mosec._tensors import comparison
from mosec._tensors.outputs import Results, divide
from mosec._tensors.requests import TensorRequest
from mosec._tensors.signature import Arrays

# The number of calls with different rows that are all checked. Equal rows, such as those of a load test, show little.
_FIRST_CALLS = 8


class RowCheck:
    def __init__(self, run: Callable[[list[TensorRequest], list[Any]], Arrays], label: str) -> None:
        """`run`: calls `forward` once, for requests with their contexts. `label`: names the worker in the warning."""
        self._run = run
        self._label = label
        self._schedule = _Schedule()
        self._has_passed = False
        self._has_seen_tie = False
        # Set for good when rows could affect each other. Requests then share no calls.
        self._is_dependent = False
        #: Whether requests are no longer cut into slices.
        self.runs_requests_whole = False
        #: The time limit of `forward`, which includes the checks.
        self.timeout = math.inf
        #: Whether `forward` may get a row again.
        self.may_repeat = True

    def separate(self, reason: str, may_cut: bool = False) -> None:
        self._is_dependent = True
        self.runs_requests_whole = not may_cut
        _status.warn(
            self._label,
            f"runs each request in its own call, because rows could affect each other: {reason}. Remove "
            "max_batch_size, or set `check_rows` to false if you know that requests may share a call",
        )

    def call(self, requests: list[TensorRequest], contexts: list[Any]) -> Results:
        if self._is_dependent or not requests[0].head.has_rows:
            return self._run_separately(requests, contexts)
        if len(requests) == 1 and requests[0].whole is None:
            return self._run_alone(requests[0], contexts[0])
        return self._run_together(requests, contexts)

    def _run_alone(self, request: TensorRequest, context: Any) -> Results:
        """The outputs are right in any case, but can show that requests must not share calls."""
        outputs = self._run([request], [context])
        if reason := comparison.find_wrong_count(outputs, request.rows):
            self.separate(reason)
        return [(request, outputs)]

    def _run_together(self, requests: list[TensorRequest], contexts: list[Any]) -> Results:
        """Runs several requests or slices in one call, and again separately if its outputs cannot be trusted."""
        started_at = time.monotonic()
        try:
            outputs = self._run(requests, contexts)
        except Exception as error:
            if self._has_passed or not self.may_repeat or _is_of_machine(error):
                raise
            results = self._run_separately(requests, contexts)
            self.separate(f"requests that succeed alone have failed in a batch ({errors.summarize(error)})")
            return results
        rows = sum(request.rows for request in requests)
        reason = comparison.find_wrong_count(outputs, rows)
        # Each of the two rows can take as long as the whole call.
        has_time = time.monotonic() - started_at < self.timeout / 4
        if not reason and rows > 1 and self.may_repeat and has_time and self._schedule.is_due(requests, rows):
            outputs = _copy(outputs)
            reason, may_be_tie = self._compare_ends(requests, contexts, outputs)
            self._has_passed = not reason
            if may_be_tie and not self._has_seen_tie:
                self._has_seen_tie = True
                self._schedule = _Schedule()
                return self._run_separately(requests, contexts)
        if not reason:
            return divide(requests, outputs)
        self.separate(reason)
        if not self.may_repeat:
            raise errors.ServerError(reason)
        return self._run_separately(requests, contexts)

    def _compare_ends(
        self, requests: list[TensorRequest], contexts: list[Any], outputs: Arrays
    ) -> tuple[str | None, bool]:
        """Runs the first and the last row of a call alone, and describes a difference from their `outputs`.

        Also returns whether the floats of this row are equal, because rounding can decide between two close classes.
        """
        first = requests[0].cut(0, 1)
        last = requests[-1].cut(requests[-1].rows - 1, requests[-1].rows)
        floats = {name: array for name, array in outputs.items() if array.dtype.kind == "f"}
        for row, context, place in ((first, contexts[0], slice(1)), (last, contexts[-1], slice(-1, None))):
            try:
                alone = self._run([row], [context])
            except Exception as error:
                if _is_of_machine(error):
                    raise
                return f"a row that succeeds in a batch has failed alone ({errors.summarize(error)})", False
            if reason := comparison.find_difference(outputs, place, alone, comparison.OTHER_SIZE):
                has_same_shapes = all(array[place].size == alone[name].size for name, array in outputs.items())
                has_same_floats = not comparison.find_difference(floats, place, alone, comparison.OTHER_SIZE)
                return reason, has_same_shapes and has_same_floats
        return None, False

    def _run_separately(self, requests: list[TensorRequest], contexts: list[Any]) -> Results:
        """Calls `forward` for each request. The first slice of a request runs all of it, unless it may be cut."""
        results = []
        may_cut = self._is_dependent and not self.runs_requests_whole
        for request, context in zip(requests, contexts, strict=True):
            if may_cut and request.whole is not None:
                results += divide([request], self._run([request], [context]))
                continue
            whole = request if request.whole is None else request.whole
            if whole.outputs is None:
                whole.outputs = _copy(self._run([whole], [context]))
            results.append((request, whole.outputs))
        return results


class _Schedule:
    """Selects the calls that are checked. After the first ones, the distance between them doubles."""

    def __init__(self) -> None:
        self._calls = 0
        self._varied_calls = 0
        self._most_rows = 0

    def is_due(self, requests: list[TensorRequest], rows: int) -> bool:
        self._calls += 1
        is_due = self._calls.bit_count() == 1
        # An exporter may have fixed a loop over the rows to the size of its example.
        if rows > self._most_rows:
            self._most_rows = rows
            is_due = True
        if self._varied_calls < _FIRST_CALLS and _ends_differ(requests):
            self._varied_calls += 1
            is_due = True
        return is_due


def _ends_differ(requests: list[TensorRequest]) -> bool:
    """Returns whether the first row of a call differs from its last one."""
    first, last = requests[0].arrays, requests[-1].arrays
    return not all(np.array_equal(array[0], last[name][-1]) for name, array in first.items())


def _is_of_machine(error: Exception) -> bool:
    """Returns whether an error says nothing about the model."""
    return is_out_of_memory(error) or gpu_errors.find_fatal(error) is not None


def _copy(outputs: Arrays) -> Arrays:
    """A model may use the same memory for the outputs of its next call."""
    return {name: array.copy() for name, array in outputs.items()}
