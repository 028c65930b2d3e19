"""Measures for how long tasks block an event loop. The advice of `mosectl status` depends on it (ADR 70)."""

import contextlib
from collections import Counter
from collections.abc import Callable

from mosec.log import internal_logger

# Same as the interval of an agent's own reports.
_REPORT_SECONDS = 1.0
# `MAX_BLOCKED` of crates/client-tools/src/advice/limit.rs, whose advice refers to the log.
_MAX_BLOCKED = 0.5


class LoopTime:
    """Adds up the samples that another thread takes while the worker has requests."""

    def __init__(self, label: str, report: Callable[[int, int], None] | None) -> None:
        """`report`: gets the watched and the blocked milliseconds. `None` if the node agent does not accept them."""
        self._label, self._report = label, report
        self._watched = self._blocked = 0.0
        self._places: Counter[str] = Counter()
        self._has_logged = False

    def add(self, seconds: float, place: str | None) -> None:
        """Adds a sample that stands for `seconds`. `place`: the line that a task runs, or `None` if all tasks await."""
        self._watched += seconds
        if place is not None:
            self._blocked += seconds
            self._places[place] += 1
        if self._watched >= _REPORT_SECONDS:
            self._flush()

    def _flush(self) -> None:
        if self._blocked > _MAX_BLOCKED * self._watched and not self._has_logged:
            self._has_logged = True
            [(place, _)] = self._places.most_common(1)
            internal_logger().info("%s the event loop is blocked most of the time, mainly at %s", self._label, place)
        if self._report:
            with contextlib.suppress(RuntimeError):  # the main thread handles the end of the node agent
                self._report(round(self._watched * 1000), round(self._blocked * 1000))
        self._watched = self._blocked = 0.0
        self._places.clear()
