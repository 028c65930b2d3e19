"""One queue before all replicas, in order of arrival and without any delay."""

import heapq
import statistics
from collections.abc import Sequence
from typing import NamedTuple


class Arrival(NamedTuple):
    at: float
    #: The time that a replica needs for this request.
    seconds: float


def latencies(arrivals: Sequence[Arrival], places: int, batch_size: int = 1, window: float = 0) -> list[float]:
    """Returns the latency of each request, in order of arrival. `places` batches can run at once.

    A batch starts when a place is free, and either the batch is full or its oldest request has waited for `window`.
    It takes the mean of the times of its requests.
    """
    ordered = sorted(arrivals)
    free_at = [0.0] * places
    results: list[float] = []
    while candidates := ordered[len(results) : len(results) + batch_size]:
        ready = candidates[0].at + window
        if len(candidates) == batch_size:
            ready = min(ready, candidates[-1].at)
        start = max(ready, heapq.heappop(free_at))
        batch = [each for each in candidates if each.at <= start]
        end = start + statistics.fmean(each.seconds for each in batch)
        heapq.heappush(free_at, end)
        results += [end - each.at for each in batch]
    return results
