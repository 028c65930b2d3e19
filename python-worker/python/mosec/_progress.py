"""Sends the progress of jobs to the node agent, at a limited rate."""

import functools
import math
import time
from collections.abc import Callable

from mosec.log import internal_logger

# Seconds between two reports within the same percent.
_INTERVAL = 0.25
# Reports of a new percent do not wait, because no further call may follow. This limits them if values go up and down.
_MAX_EARLY_REPORTS = 300

#: Takes the id of a request and thousandths. `None` unless this process is a worker of a service with jobs.
send: Callable[[int, int], None] | None = None


class Reporter:
    """Reports for one request. `request` is its id, or `None` if it is not a job."""

    def __init__(self, request: int | None) -> None:
        self._request = request
        self._sent = -1
        self._due_at = 0.0
        self._early_reports = _MAX_EARLY_REPORTS

    def report(self, fraction: float) -> None:
        if self._request is None or send is None or math.isnan(fraction):
            return
        thousandths = 0 if fraction <= 0 else 1000 if fraction >= 1 else round(float(fraction) * 1000)
        if fraction >= 2:
            _warn_about_percent()
        if thousandths == self._sent:
            return
        if (now := time.monotonic()) < self._due_at:
            if thousandths // 10 == self._sent // 10 or self._early_reports <= 0:
                return
            self._early_reports -= 1
        self._sent, self._due_at = thousandths, now + _INTERVAL
        send(self._request, thousandths)


@functools.cache
def _warn_about_percent() -> None:
    """An exception would end a long job because of its progress bar."""
    internal_logger().warning("ctx.progress expects a number from 0 to 1, found 2 or more: pass `done / total`")
