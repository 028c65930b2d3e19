"""Learns from the calls of `forward` how much padding takes as long as another call (ADR 35). Pure."""

import itertools
import math
from collections import deque
from collections.abc import Iterable

# The estimate uses this many recent calls, and is renewed after `_NEW_CALLS`.
_MAX_CALLS = 32
_NEW_CALLS = 8
# Outside `forward`, a call costs the worker and its agent less than this. A quicker model is not worth smaller groups.
_MIN_CALL_SECONDS = 0.001
# Only calls that take this long are worth more padding than the default.
_SLOW_CALL_SECONDS = 0.005
# Large calls hide the fixed time in their noise, so it counts as at least this share of the quickest call.
_MIN_FIXED_SHARE = 0.25
# Even if the first calls are divided for no gain, they add at most this share of the timeout.
_MAX_TRIAL_SHARE = 0.25


class CallTimes:
    """Assumes that a call takes a fixed time, and a further time for each unit of its padded cost."""

    def __init__(self) -> None:
        self._calls: deque[tuple[float, float]] = deque(maxlen=_MAX_CALLS)
        self._count = 0
        #: The cost that takes the fixed time. Infinite if calls with a higher cost take no longer.
        self.call_cost = math.inf
        #: The padding that is known to take less time than another call.
        self.free_padding = 0.0

    def add(self, padded_cost: float, seconds: float, timeout: float) -> None:
        """`timeout`: the limit for all calls of one batch."""
        if padded_cost <= 0 or seconds <= 0:
            return
        self._calls.append((padded_cost, seconds))
        self._count += 1
        if self._count % _NEW_CALLS == 0:
            self._estimate()
        elif self._count < _NEW_CALLS and seconds * _NEW_CALLS <= timeout * _MAX_TRIAL_SHARE:
            # Only small calls show the fixed time, so the first ones assume the lowest.
            self.call_cost = _MIN_CALL_SECONDS * max(cost / seconds for cost, seconds in self._calls)

    def _estimate(self) -> None:
        """Uses medians (Theil-Sen), because a warm-up or a busy machine makes single calls much slower."""
        pairs = itertools.combinations(sorted(self._calls), 2)
        # Between similar costs, the noise would decide.
        slopes = [(second - first) / (high - low) for (low, first), (high, second) in pairs if high > 1.5 * low]
        if len(slopes) < len(self._calls) // 2:
            return
        slope = _median(slopes)
        fixed = _median(seconds - slope * cost for cost, seconds in self._calls)
        quickest = min(seconds for _, seconds in self._calls)
        fixed = max(fixed, quickest * _MIN_FIXED_SHARE) + _MIN_CALL_SECONDS
        self.call_cost = fixed / slope if slope > 0 else math.inf
        self.free_padding = self.call_cost if quickest >= _SLOW_CALL_SECONDS else 0.0


def _median(values: Iterable[float]) -> float:
    """Importing `statistics` would slow down the start of every worker, and could hide a user's module of this name."""
    ordered = sorted(values)
    return (ordered[(len(ordered) - 1) // 2] + ordered[len(ordered) // 2]) / 2
