"""Tests that the limits of an API key follow its clients from gateway to gateway."""

from collections.abc import Iterator
from functools import partial
from pathlib import Path

import kit
import pytest

pytestmark = pytest.mark.slow

SERVICES = Path(__file__).parents[2] / "tests/support/services"
PARALLEL = 9


@pytest.fixture
def cluster() -> Iterator[kit.Cluster]:
    with kit.Cluster() as cluster:
        cluster.start(gateways=3)
        yield cluster


def has_three_shares(url: str) -> bool:
    return kit.read_metric(url, "mosec_gateway_key_shares") == 3


def open_requests(url: str) -> float:
    return kit.read_metric(url, "mosec_gateway_key_parallel_requests")


def test_one_of_three_gateways_gets_the_whole_limit_while_a_leader_runs(cluster: kit.Cluster) -> None:
    stage = {"name": "model", "worker": "timed:Remote", "args": {"millis": 500}, "max_concurrency": 32}
    cluster.deploy({"pipeline": "p", "source": SERVICES, "stages": [stage], "keys": "required", "timeout": "60s"})
    key = cluster.mosectl("key", "create", "--name=app", f"--parallel={PARALLEL}").strip()
    for url in cluster.urls:
        cluster.wait_until(partial(has_three_shares, url), "the number of gateways")

    def load(url: str) -> kit.Load:
        client = partial(kit.fetch, f"{url}/inference", b"1", {"x-api-key": key})
        return kit.Load(*[client] * (PARALLEL + 3))

    def wait_for_whole_limit(url: str) -> None:
        def has_it() -> bool:
            assert (count := open_requests(url)) <= PARALLEL
            return count == PARALLEL

        cluster.wait_until(has_it, f"the whole limit at {url}")

    first, second, _ = cluster.urls
    with load(first):
        wait_for_whole_limit(first)
    with load(second):
        wait_for_whole_limit(second)
        cluster.kill("member-1")
        # The count also dips between two requests of a client, so it has to stay low.
        counts: list[float] = []

        def has_equal_share() -> bool:
            counts.append(open_requests(second))
            return max(counts[-10:]) == PARALLEL / 3 and len(counts) >= 10

        cluster.wait_until(has_equal_share, "the equal share", pause=0.1)
