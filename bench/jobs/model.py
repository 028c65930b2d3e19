"""Compares bulk work with direct requests to MiniLM, and measures queries beside it."""

import functools
import math
import pydoc_data.topics
import random
import statistics
import time
from argparse import Namespace
from collections import defaultdict
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor, wait
from typing import Any, NamedTuple

from common import ENDPOINT, run_batch, serve
from figures import log, ratio, spread, table
from kit import Service, call

BATCH_SIZE = 16
# Direct clients keep one batch waiting while another runs.
CLIENTS = 2 * BATCH_SIZE
# The number of texts is chosen so that direct requests take about this long.
SECONDS = 15
WORDS = 30
# Mean seconds between the response to a query and the next query.
PAUSES = {"occasional": 0.75, "frequent": 0.15}


class Round(NamedTuple):
    rate: float
    mean_batch: float
    # Shares of the time that `forward` spends on the texts, and on queries.
    on_texts: float
    on_queries: float


def measure(options: Namespace) -> None:
    [packages] = options.models.absolute().glob("lib/python*/site-packages")
    rounds, batch_times = defaultdict[str, list[Round]](list), list[float]()
    beside = defaultdict[str, list[Any]](list)
    with serve(options, "embed", BATCH_SIZE=BATCH_SIZE, MODEL_PACKAGES=packages) as service:
        alone = [query(service) for _ in range(110)][10:]
        direct(service, passages(2 * CLIENTS))  # the first full batches are slower
        start = time.perf_counter()
        sample = direct(service, passages(4 * CLIENTS))
        texts = passages(int(len(sample) / (time.perf_counter() - start) * SECONDS * options.scale))
        runs: dict[str, Callable[[], list[Any]]] = {
            "Direct requests": lambda: direct(service, texts),
            "Batch": lambda: list(run_batch(service, texts)),
        }
        for kind, pause in PAUSES.items():
            name = f"Batch beside {kind} queries"
            runs[name] = functools.partial(with_queries, service, texts, pause, beside[name])
        for number in range(options.rounds):
            results = {}
            for name in list(runs)[:: -1 if number % 2 else 1]:
                start, earlier = time.perf_counter(), len(beside[name])
                results[name] = runs[name]()
                rounds[name].append(summarize(results[name], beside[name][earlier:], time.perf_counter() - start))
            for first, *others in zip(*results.values(), strict=True):
                assert all(math.dist(first["vector"], other["vector"]) < 1e-3 for other in others)
            batch_times += [result["batch_seconds"] for result in results["Direct requests"]]
    print_rounds(rounds, len(texts))
    print_queries({"Queries alone": alone, **beside}, p99(alone), statistics.median(batch_times))


def summarize(texts: list[Any], queries: list[Any], seconds: float) -> Round:
    def share(results: list[Any]) -> float:
        return math.fsum(result["batch_seconds"] / result["batch_size"] for result in results) / seconds

    mean_batch = statistics.harmonic_mean([result["batch_size"] for result in texts])
    return Round(len(texts) / seconds, mean_batch, share(texts), share(queries))


def print_rounds(rounds: dict[str, list[Round]], texts: int) -> None:
    rows = []
    for name, values in rounds.items():
        log(name, *values)
        rates, _, *times = zip(*values, strict=True)
        share = ratio(rates, (each.rate for each in rounds["Direct requests"]))
        rows.append([name, spread(rates, ".1f"), share, *(f"{statistics.median(each):.0%}" for each in times)])
    print(table([f"{texts:,} texts", "Texts/s", "Share of direct requests", "Time on texts", "Time on queries"], rows))


def print_queries(runs: dict[str, list[Any]], p99_alone: float, batch_time: float) -> None:
    rows = []
    for name, queries in runs.items():
        if len(queries) > 1:
            latencies = spread(1000 * each["latency"] for each in queries)
            rows.append([name, len(queries), latencies, f"{(p99(queries) - p99_alone) / batch_time:.2f}"])
    print(table(["Load", "Queries", "Latency, ms", f"Rise of p99, in batch times of {batch_time * 1000:.0f} ms"], rows))


def p99(queries: list[Any]) -> float:
    return float(statistics.quantiles([each["latency"] for each in queries], n=100, method="inclusive")[98])


def passages(count: int) -> list[str]:
    """Returns passages of Python's manual. They have equal lengths, so that a batch time is well defined."""
    words = [word for page in pydoc_data.topics.topics.values() for word in page.split() if word.isalpha()]
    return [
        " ".join(words[start : start + WORDS]) for start in random.Random(0).choices(range(len(words) - WORDS), k=count)
    ]


def direct(service: Service, texts: list[str]) -> list[Any]:
    with ThreadPoolExecutor(CLIENTS) as threads:
        return list(threads.map(functools.partial(call, service.url + ENDPOINT), texts))


def query(service: Service) -> Any:
    start = time.perf_counter()
    result = call(service.url + ENDPOINT, "how do generators handle exceptions")
    return result | {"latency": time.perf_counter() - start}


def with_queries(service: Service, texts: list[str], pause: float, queries: list[Any]) -> list[Any]:
    with ThreadPoolExecutor(1) as thread:
        results = thread.submit(lambda: list(run_batch(service, texts)))
        # Random pauses let queries arrive at any point of a batch.
        while not wait([results], random.uniform(0, 2 * pause)).done:
            queries.append(query(service))
        return results.result()
