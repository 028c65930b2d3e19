"""Checks the reference with which `make bench-fleet` compares latencies."""

import itertools
import random
import statistics

import pytest
from fleet.ideal import Arrival, latencies


def arrivals(*pairs):
    return [Arrival(*pair) for pair in pairs]


def test_the_oldest_request_takes_the_first_free_place():
    assert latencies(arrivals((0, 10), (1, 2), (2, 4), (2.5, 1), (20, 1)), places=2) == [10, 2, 5, 5.5, 1]


def test_only_an_incomplete_batch_waits_for_the_window():
    assert latencies(arrivals((0, 2), (1, 4), (10, 1)), places=1, batch_size=2, window=5) == [4, 3, 6]
    assert latencies(arrivals((0, 2)), places=1, window=5) == [2]


def test_requests_join_a_batch_until_it_has_a_place():
    found = latencies(arrivals((0, 9), (2, 1), (9, 3), (11, 1)), places=1, batch_size=3, window=1)
    assert found == [10, 10, 3, 2]


def test_random_arrivals_have_the_mean_latency_of_queueing_theory():
    source, load = random.Random(0), 0.5
    times = itertools.accumulate(source.expovariate(2 * load) for _ in range(50_000))
    found = latencies([Arrival(at, source.expovariate(1)) for at in times], places=2)
    assert statistics.fmean(found) == pytest.approx(1 / (1 - load**2), rel=0.03)  # M/M/2
