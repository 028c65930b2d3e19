"""Measures a running shape: its rate against arithmetic, and its latency against the ideal queue."""

import math
import statistics
from collections import Counter
from collections.abc import Sequence
from typing import NamedTuple

import ideal
from clients import JobClient, WebSocketClient
from overload.arrivals import RIGHT, WRONG, Client, Result, numbered_requests, poisson
from shapes import BATCH_WINDOW, SECONDS, Shape

LOAD = 0.8
# Random times end at this multiple of their mean, so that `forward` stays within its default timeout.
MAX_WORK = 5
# Seconds in which the server learns the time of its batches, before the rate counts.
WARM_UP = 2
# Seconds after which a client leaves. Engines and Ray Serve have no such short timeout themselves.
PATIENCE = 10


class Settings(NamedTuple):
    #: The length of the random load. The rate is measured for a third of it.
    seconds: float
    #: Clients for each request that the replicas can run at once.
    clients: int
    seed: int


class Figures(NamedTuple):
    #: The rate of the saturated service, divided by the capacity.
    rate: float
    #: The latency of the ideal queue, divided by the measured one.
    mean: float
    p99: float
    #: The share of the random load.
    failed: float
    #: For the log.
    details: str


def measure(shape: Shape, addresses: Sequence[str], path: str, settings: Settings) -> Figures:
    """Sends each request to a random one of the `addresses`."""
    client = create_client(shape, addresses, path)
    end = WARM_UP + settings.seconds / 3
    saturated = saturate(client, shape, end, settings.clients)
    rate = work_between(saturated, WARM_UP, end) / (end - WARM_UP) / shape.capacity

    requests = numbered_requests(settings.seed, varies=True, max_work=MAX_WORK)
    results = client.send(poisson(requests, LOAD * shape.capacity, 0, settings.seconds, settings.seed))
    if any(each.outcome == WRONG for each in saturated + results):
        raise RuntimeError("an answer differs from its request")
    # Both sides use the time of sending, so a late client changes only the arrivals.
    arrivals = [ideal.Arrival(each.sent, SECONDS * each.request.work) for each in results]
    best_mean, best_p99 = summarize(ideal.latencies(arrivals, shape.places, shape.batch_size, BATCH_WINDOW))
    mean, p99 = summarize([each.finished - each.sent for each in results])
    details = (
        f"mean {mean:.3f} s (ideal {best_mean:.3f}), p99 {p99:.3f} s (ideal {best_p99:.3f}), "
        f"outcomes {count_outcomes(results)}, saturated {count_outcomes(saturated)}, "
        f"client's lag {max(each.sent - each.due for each in results):.2f} s"
    )
    failed = statistics.fmean(each.outcome != RIGHT for each in results)
    return Figures(rate, best_mean / mean, best_p99 / p99, failed, details)


def create_client(shape: Shape, addresses: Sequence[str], path: str) -> Client | JobClient:
    if shape.kind == "job":
        return JobClient(addresses, path)
    return (WebSocketClient if shape.kind == "websocket" else Client)(addresses, PATIENCE, path)


def saturate(client: Client | JobClient, shape: Shape, seconds: float, clients: int) -> list[Result]:
    """Keeps requests with the mean time waiting."""
    requests, count = numbered_requests(), clients * shape.places * shape.batch_size
    if isinstance(client, JobClient):
        return client.send([(0, next(requests)) for _ in range(count + math.ceil(shape.capacity * seconds))])
    # Clients that start together would keep their answers in step.
    return client.repeat(requests, [SECONDS * number / count for number in range(count)], seconds)


def work_between(results: list[Result], start: float, end: float) -> float:
    """Returns the number of right answers whose work was done in a period. Those at its edges count in part."""
    finished = (each.finished for each in results if each.outcome == RIGHT)
    return sum(max(min(at, end) - max(at - SECONDS, start), 0) for at in finished) / SECONDS


def summarize(latencies: list[float]) -> tuple[float, float]:
    """Returns the mean and the p99."""
    return statistics.fmean(latencies), statistics.quantiles(latencies, n=100, method="inclusive")[98]


def count_outcomes(results: list[Result]) -> dict[str, int]:
    return dict(Counter(each.outcome for each in results))
