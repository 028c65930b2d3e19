"""Rates, shares and quantiles of the records, each with the error that a panel may have."""

import math
from collections import defaultdict
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass
from statistics import fmean
from typing import TypeVar

from .records import Exchange, Records, Usage, Work

T = TypeVar("T")
# Prometheus estimates a quantile within its bucket. All other values have the error of rates.
RATE_ERROR, QUANTILE_ERROR = 0.05, 0.25


@dataclass(frozen=True)
class Near:
    """A true value, and the share of it by which a panel may differ. A true zero must be shown exactly."""

    value: float
    share: float = RATE_ERROR

    def accepts(self, shown: float) -> bool:
        return abs(shown - self.value) <= self.share * self.value


# The values of a panel, by their legend. A figure has an empty legend, and the cell of a table has `ROW: COLUMN`.
Values = Mapping[str, Near]


def group(items: Iterable[T], name: Callable[[T], str]) -> dict[str, list[T]]:
    groups = defaultdict(list)
    for item in items:
        groups[name(item)].append(item)
    return dict(groups)


def each(groups: Mapping[str, T], measure: Callable[[T], Near]) -> dict[str, Near]:
    return {name: measure(items) for name, items in groups.items()}


def share(flags: Sequence[bool]) -> Near:
    return Near(fmean(flags))


def quantile(times: Iterable[float], q: float) -> Near:
    ordered = sorted(times)
    return Near(ordered[math.ceil(q * len(ordered)) - 1], QUANTILE_ERROR)


def quantiles(times: Mapping[str, Sequence[float]], qs: Sequence[float] = (0.5, 0.99)) -> Values:
    return {f"{name} p{q * 100:g}": quantile(values, q) for name, values in times.items() for q in qs}


def mean_time(times: Iterable[float]) -> Near:
    return Near(fmean(times))


class Period:
    """The records of the period in which the panels are checked."""

    def __init__(self, records: Records) -> None:
        self.records = records
        self.seconds = records.end - records.start
        self.middle = records.start + self.seconds / 2
        self.request = {exchange.body["id"]: exchange for exchange in records.exchanges}
        self.exchanges = [exchange for exchange in records.exchanges if self.has(exchange.end)]
        self.work = [work for work in records.work if self.has(work.end)]
        self.daemons = {usage[0].host: usage for usage in records.usage.values() if not usage[0].is_worker}
        # The work for each request at the last stage that it has reached, in its last attempt.
        self.last_work = {id_: work for work in sorted(records.work, key=lambda it: it.end) for id_ in work.ids}

    def has(self, at: float) -> bool:
        return self.records.start < at <= self.records.end

    def of(self, client: str) -> list[Exchange]:
        return [exchange for exchange in self.exchanges if exchange.client == client]

    def at(self, *stages: str) -> list[Work]:
        return [work for work in self.work if work.stage in stages]

    def rate(self, events: Sequence[object], size: float = 1) -> Near:
        """Returns the rate of events that each count `size` times."""
        assert events, "the traffic has no such event"
        return Near(size * len(events) / self.seconds)

    def level(self, spans: Iterable[tuple[float, float]], capacity: float = 1) -> Near:
        """Returns the mean number of spans that are open, as a share of `capacity`."""
        overlaps = (min(end, self.records.end) - max(start, self.records.start) for start, end in spans)
        return Near(sum(max(overlap, 0) for overlap in overlaps) / self.seconds / capacity)

    def mean(self, value_at: Callable[[float], float]) -> Near:
        """Returns the mean of a value that changes slowly."""
        return Near(fmean(value_at(self.records.start + second) for second in range(round(self.seconds) + 1)))

    def workers(self) -> list[tuple[str, list[Usage]]]:
        """Returns the stage and the samples of each worker that has lived through the period."""
        stages = {work.pid: work.stage for work in self.records.work if work.stage != "call"}
        samples = len(self.daemons["agent-1"])
        return [
            (stages[pid], usage) for pid, usage in self.records.usage.items() if pid in stages and len(usage) == samples
        ]

    def node_of(self, work: Work) -> str:
        return self.records.usage[work.pid][0].host


def cores(usage: list[Usage]) -> Near:
    return Near((usage[-1].cpu_seconds - usage[0].cpu_seconds) / (usage[-1].at - usage[0].at))
