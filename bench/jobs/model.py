"""Compares bulk work with direct requests to MiniLM, and measures queries beside it."""

import functools
import math
import pydoc_data.topics
import random
import statistics
import time
from argparse import Namespace
from collections import defaultdict
from concurrent.futures import ThreadPoolExecutor, wait
from typing import Any

from common import ENDPOINT, run_batch, serve
from kit import Service, call

BATCH_SIZE = 16
# Direct clients keep one batch waiting while another runs.
CLIENTS = 2 * BATCH_SIZE
# The number of texts is chosen so that direct requests take about this long.
SECONDS = 10
WORDS = 30


def measure(options: Namespace) -> None:
    [packages] = options.models.absolute().glob("lib/python*/site-packages")
    rates, beside, batch_times = defaultdict(list), list[float](), list[float]()
    with serve(options, "embed", BATCH_SIZE=BATCH_SIZE, MODEL_PACKAGES=packages) as service:
        alone = [query(service) for _ in range(110)][10:]
        start = time.perf_counter()
        sample = direct(service, passages(4 * CLIENTS))
        texts = passages(int(len(sample) / (time.perf_counter() - start) * SECONDS * options.scale))
        runs = {
            "Direct requests": lambda: direct(service, texts),
            "Batch": lambda: list(run_batch(service, texts)),
            "Batch beside queries": lambda: with_queries(service, texts, beside),
        }
        for number in range(options.rounds):
            results = {}
            for name in list(runs)[:: -1 if number % 2 else 1]:
                start = time.perf_counter()
                results[name] = runs[name]()
                rates[name].append(len(texts) / (time.perf_counter() - start))
            for first, *others in zip(*results.values(), strict=True):
                assert all(math.dist(first["vector"], other["vector"]) < 1e-3 for other in others)
            batch_times += [result["batch_seconds"] for result in results["Direct requests"]]
    print(f"| {len(texts):,} texts | Texts/s | Share of direct requests in each round |\n|---|--:|--:|")
    for name, values in rates.items():
        shares = ", ".join(f"{own / other:.2f}" for own, other in zip(values, rates["Direct requests"], strict=True))
        print(f"| {name} | {statistics.median(values):.1f} | {shares} |")
    before, after = (statistics.quantiles(times, n=100, method="inclusive")[98] for times in (alone, beside))
    batch_time = statistics.median(batch_times)
    print(f"\nThe p99 of {len(beside)} queries is {after * 1000:.0f} ms, against {before * 1000:.0f} ms alone.")
    print(f"It rises by {(after - before) / batch_time:.2f} batch times of {batch_time * 1000:.0f} ms.")


def passages(count: int) -> list[str]:
    """Returns passages of Python's manual. They have equal lengths, so that a batch time is well defined."""
    words = [word for page in pydoc_data.topics.topics.values() for word in page.split() if word.isalpha()]
    return [
        " ".join(words[start : start + WORDS]) for start in random.Random(0).choices(range(len(words) - WORDS), k=count)
    ]


def direct(service: Service, texts: list[str]) -> list[Any]:
    with ThreadPoolExecutor(CLIENTS) as threads:
        return list(threads.map(functools.partial(call, service.url + ENDPOINT), texts))


def query(service: Service) -> float:
    start = time.perf_counter()
    call(service.url + ENDPOINT, "how do generators handle exceptions")
    return time.perf_counter() - start


def with_queries(service: Service, texts: list[str], latencies: list[float]) -> list[Any]:
    with ThreadPoolExecutor(1) as thread:
        results = thread.submit(lambda: list(run_batch(service, texts)))
        # Random pauses let queries arrive at any point of a batch.
        while not wait([results], random.uniform(0, 0.3)).done:
            latencies.append(query(service))
        return results.result()
