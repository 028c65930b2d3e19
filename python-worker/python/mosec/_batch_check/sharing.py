"""Counts the requests that each stage has really run together with others. Pure."""

import re
from collections import defaultdict
from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple

_TIMING_ENTRY = re.compile(r'(\w+)-\d+;desc="([^"]*)";dur=([\d.]+)')
_METRIC = re.compile(
    r'^mosec_dispatch_batch_(requests_sum|requests_count|limit_requests)\{(.*stage="(.*)")\} ([\d.]+)$', re.MULTILINE
)
# A stage must run one of this many requests with others. Fewer equal times could be a coincidence.
_ONE_OF = 5


class Trace(NamedTuple):
    """The times of one request."""

    sample: int
    #: The header `server-timing`.
    timing: str
    #: The time from the head of the response to its end.
    stream_ms: float


class Burst(NamedTuple):
    """Requests that were sent at the same time."""

    traces: Sequence[Trace]
    #: The time until the last response has ended.
    ms: float


class Sharing(NamedTuple):
    stage: str
    #: The number of requests that have run together with others.
    shared: int
    requests: int

    @property
    def is_confirmed(self) -> bool:
        return self.shared * _ONE_OF >= self.requests


def count_sharing(
    stages: Sequence[Mapping[str, Any]] | None, bursts: Sequence[Burst], metrics: tuple[str, str]
) -> list[Sharing]:
    """Returns an entry for each stage that should form batches.

    `stages`: those of the header `mosec-bench`, if the responses have it. `metrics`: from before and after the bursts.
    """
    requests = sum(len(burst.traces) for burst in bursts)
    in_metrics = _count_in_metrics(*metrics, requests)
    if stages is None:
        return [Sharing(name, shared, requests) for name, shared in sorted(in_metrics.items())]
    found = []
    for stage in stages:
        if stage["max_batch_size"] > 1:
            shared = _count_equal_times(stage["name"], bursts)
            if shared is None:
                shared = in_metrics.get(stage["name"], 0)
            found.append(Sharing(stage["name"], shared, requests))
    if found:
        return found
    for stage in stages:
        if (stage["max_concurrency"] or 1) > 1 and not stage["has_calls"]:
            shared = _count_overlapping(stage["name"], stage["replicas"], bursts)
            found.append(Sharing(stage["name"], shared, requests))
    return found


def _count_equal_times(stage: str, bursts: Sequence[Burst]) -> int | None:
    """An agent measures `worker` and `shm` once for a whole batch. Returns `None` if no response has these times."""
    batches: dict[tuple[int, float, float], list[int]] = defaultdict(list)
    for index, burst in enumerate(bursts):
        for trace in burst.traces:
            times = _times_of(stage, trace)
            if "worker" in times and "shm" in times:
                batches[index, times["worker"], times["shm"]].append(trace.sample)
    if not batches:
        return None
    # Copies of one sample could swap their results unnoticed.
    return sum(len(samples) for samples in batches.values() if len(set(samples)) > 1)


def _count_overlapping(stage: str, replicas: int, bursts: Sequence[Burst]) -> int:
    """Requests have overlapped in a replica if their times add up to more than all replicas had."""
    shared = 0
    for burst in bursts:
        busy_ms = 0.0
        for trace in burst.traces:
            times = _times_of(stage, trace)
            busy_ms += times.get("worker", 0.0)
            if "worker" in times and "call" not in times:  # the stream of a caller may come from another stage
                busy_ms += trace.stream_ms
        if busy_ms > burst.ms * max(replicas, 1):
            shared += len(burst.traces)
    return shared


def _times_of(stage: str, trace: Trace) -> dict[str, float]:
    description = stage.replace('"', "").replace("\\", "")
    return {kind: float(ms) for kind, name, ms in _TIMING_ENTRY.findall(trace.timing) if name == description}


def _count_in_metrics(before: str, after: str, requests: int) -> dict[str, int]:
    """Returns a lower limit for each stage with batches that has got exactly this number of requests."""
    old, new = _read_metrics(before), _read_metrics(after)
    shared = {}
    for key, values in new.items():
        added = {name: value - old[key].get(name, 0) for name, value in values.items()}
        if values.get("limit_requests", 0) > 1 and added.get("requests_sum") == requests:
            shared[key[1]] = requests - added.get("requests_count", requests)
    return shared


def _read_metrics(text: str) -> dict[tuple[str, str], dict[str, int]]:
    """Returns the values by their labels and their stage."""
    values: dict[tuple[str, str], dict[str, int]] = defaultdict(dict)
    for name, labels, stage, value in _METRIC.findall(text):
        values[labels, stage][name] = int(float(value))
    return values
