"""The experiments of shapes.py. Each yields the figures of one round."""

import statistics
from argparse import Namespace
from collections import Counter
from collections.abc import Iterator
from dataclasses import dataclass
from typing import ClassVar, NamedTuple

from arrivals import RIGHT, Client, Result, answer_rate, numbered_requests, poisson
from setups import Service

# Longer than all timeouts of workers, so the server ends the request.
PATIENT = 30
# The load before and after an overload, as a share of the capacity.
CALM = 0.5
# A client that sends a request this many seconds late has not produced the load.
MAX_LAG = 1


class Row(NamedTuple):
    #: Shares, by the column of the table.
    shares: dict[str, float]
    #: For the log.
    details: dict[str, str]


@dataclass(frozen=True)
class Overload:
    """Sends each load until the queue has settled and a steady period has passed, and then a calm load."""

    key_count: ClassVar[int] = 0
    caption: ClassVar[str] = "Answers in the steady period, as a share of the capacity"
    #: A shape of service/server.py.
    service: str
    #: The default of the route in seconds. It is not passed to the server, and only sets the lengths of the periods.
    timeout: float = 3
    patience: float = PATIENT
    varies: bool = False
    #: Requests per second, by arithmetic: replicas times the size of a batch, divided by its time.
    capacity: float = 4 / 0.2

    def run(self, service: Service, options: Namespace) -> Iterator[Row]:
        client, requests = Client(service.addresses, self.patience), numbered_requests(options.seed, self.varies)
        capacity, limit = self.capacity, min(self.timeout, self.patience)
        calm = poisson(requests, CALM * capacity, 0, limit + 3, options.seed)
        before = client.send(calm)
        for load in options.loads:
            # The wait grows by `load - 1` seconds each second, until it reaches the limit.
            settled = limit + limit / (load - 1) if load > 1 else 1
            end = settled + options.seconds
            schedule = poisson(requests, load * capacity, 0, settled, options.seed)
            schedule += poisson(requests, load * capacity, settled, end, options.seed)
            results = client.send(schedule + [(end + due, request) for due, request in calm])
            details = {
                "Capacity, 1/s": f"{capacity:.1f}",
                "Whole": f"{answer_rate(results, 0, end) / capacity:.2f}",
                "Normal after, s": describe_recovery(before, results[len(schedule) :]),
                **describe(results[: len(schedule)]),
            }
            yield Row({f"Load {load:g}": answer_rate(results, settled, end) / capacity}, details)


class Flood(Overload):
    """One key sends ten times the capacity, and another a fifth of it."""

    key_count = 2
    caption = "One API key floods the service"

    def run(self, service: Service, options: Namespace) -> Iterator[Row]:
        flood, modest = (numbered_requests(key=key) for key in service.keys)
        client, capacity, end = Client(service.addresses, self.patience), self.capacity, 3 * options.seconds
        client.send(poisson(flood, CALM * capacity, 0, 3, options.seed))  # the flood meets a service in use
        schedule = poisson(flood, 10 * capacity, 0, end, options.seed)
        schedule += poisson(modest, capacity / 5, 0, end, options.seed + 1)
        results = client.send(schedule)
        others = [each for each in results if each.request.key == service.keys[1]]
        shares = {
            "Both keys, share of capacity": answer_rate(results, 0, end) / capacity,
            "Other key, answered": 1 - failed_share(others),
        }
        yield Row(shares, describe(others))


class Spike(Overload):
    """Three times the capacity arrive at a service that had half of it."""

    caption = "A spike of three times the capacity"

    def run(self, service: Service, options: Namespace) -> Iterator[Row]:
        requests, start = numbered_requests(), 3
        end = start + options.seconds
        schedule = poisson(requests, CALM * self.capacity, 0, start, options.seed)
        schedule += poisson(requests, 3 * self.capacity, start, end, options.seed)
        results = Client(service.addresses, self.patience).send(schedule)
        waits = [each.latency for each in results if each.outcome != RIGHT]
        shares = {
            "Answers, share of capacity": answer_rate(results, start, end) / self.capacity,
            "p99 of the wait for an error, share of timeout": statistics.quantiles(waits, n=100)[98] / self.timeout,
        }
        yield Row(shares, describe(results))


class Failing(Overload):
    """One replica fails all or some of its requests. The load is two thirds of the capacity of the others."""

    caption = "One replica fails"

    def run(self, service: Service, options: Namespace) -> Iterator[Row]:
        first = 3
        schedule = poisson(numbered_requests(), 20, 0, first + 3 * options.seconds, options.seed)
        results = Client(service.addresses, self.patience).send(schedule)
        shares = {
            f"Failed in the first {first} s": failed_share([each for each in results if each.due < first]),
            "Failed later": failed_share([each for each in results if each.due >= first]),
        }
        status = {"Error in status": str("the device is lost" in service.status())} if service.status else {}
        yield Row(shares, status | describe(results))


def failed_share(results: list[Result]) -> float:
    return statistics.fmean(each.outcome != RIGHT for each in results)


def describe_recovery(before: list[Result], after: list[Result]) -> str:
    """Returns the time of the last arrival that failed, or was much slower than the same one before the overload."""
    pairs = zip(before, after, strict=True)
    last = max(
        (old.due for old, new in pairs if new.outcome != RIGHT or new.latency > 2 * old.latency + 0.25), default=0
    )
    return f"over {last:.1f}" if last > before[-1].due - 0.5 else f"{last:.1f}"


def describe(results: list[Result]) -> dict[str, str]:
    if (lag := max(each.sent - each.due for each in results)) > MAX_LAG:
        raise RuntimeError(f"a request was sent {lag:.1f} s late, because the machine is too busy: lower --parallel")
    latencies = [each.latency for each in results if each.outcome == RIGHT]
    outcomes = Counter(each.outcome for each in results)
    return {
        "p50, s": f"{statistics.median(latencies):.2f}" if latencies else "",
        "Outcomes": ", ".join(f"{outcome}: {count}" for outcome, count in outcomes.most_common()),
        "Client's lag, s": f"{lag:.2f}",
    }
