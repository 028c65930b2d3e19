"""Describes the calls of one request in the header `server-timing`."""

import re
import time
from collections import Counter

from mosec._responses.complete import Headers

_ENTRY = re.compile(r'([\w-]+;desc="[^"]*");dur=(\d+\.\d+)')


def label(index: int, stage: str) -> str:
    """Returns the entry of a callee without its duration. Headers are sent as Latin-1, and the gateway uses UTF-8."""
    name = re.sub(r'["\\\x00-\x1f\x7f]', "", stage).encode().decode("latin-1")
    return f'call-{index + 1};desc="{name}"'


class Timing:
    """The size of the header depends on the number of stages, not on the number of calls."""

    def __init__(self) -> None:
        #: Milliseconds for which a callee has had open calls, until `_updated_at`.
        self._waited: dict[str, float] = {}
        self._updated_at = 0.0
        self._open: Counter[str] = Counter()
        #: The highest value of each entry that a single call has reported.
        self._longest: dict[str, float] = {}

    def count(self, callee: str, change: int) -> None:
        """Changes the number of open calls. `callee`: a result of `label`."""
        self._update()
        self._open[callee] += change

    def add(self, entries: str) -> None:
        for name, duration in _ENTRY.findall(entries):
            self._longest[name] = max(float(duration), self._longest.get(name, 0))

    def headers(self) -> Headers:
        self._update()
        inner = [entry for entry in self._longest.items() if entry[0] not in self._waited]
        text = ", ".join(f"{name};dur={duration:.3f}" for name, duration in [*self._waited.items(), *inner])
        return [("server-timing", text)] if text else []

    def _update(self) -> None:
        now = time.monotonic()
        for callee in +self._open:
            self._waited[callee] = self._waited.get(callee, 0) + (now - self._updated_at) * 1000
        self._updated_at = now
