"""The order in which two API keys get the places of an engine or a worker, at one gateway or two."""

from concurrent.futures import FIRST_COMPLETED, Future, ThreadPoolExecutor, wait
from pathlib import Path
from typing import Any

import pytest
from kit import TIMEOUT, Cluster, read_metric, wait_until
from support import APP, GENERATOR, Stream, deploy

PLACES = 4
BACKLOG = 6
STAGES = {
    "fair": APP | {"fair_keys": True},
    "generator": GENERATOR | {"fair_keys": True},
    "usual": APP | {"fair_keys": False},
}


@pytest.fixture(scope="module")
def headers(shared_cluster: Cluster) -> dict[str, dict[str, str]]:
    """Deploys the stages, and returns the headers of each key."""
    stages = [stage | {"name": name, "max_concurrency": PLACES} for name, stage in STAGES.items()]
    deploy(shared_cluster, *stages, keys="required")
    keys = {name: shared_cluster.mosectl("key", "create", f"--name={name}") for name in ("bulk", "chat")}
    return {name: {"x-api-key": key} for name, key in keys.items()}


@pytest.mark.parametrize("gateway_of_chat", [0, 1])
@pytest.mark.parametrize("stage", STAGES)
def test_a_key_without_open_requests_gets_the_next_place(
    shared_cluster: Cluster, headers: dict[str, Any], stage: str, gateway_of_chat: int, tmp_path: Path
) -> None:
    urls = {"bulk": shared_cluster.url, "chat": shared_cluster.urls[gateway_of_chat]}
    ends = [tmp_path / f"end-{place}" for place in range(PLACES)]
    last_end = tmp_path / "last"
    waiting: dict[Future[Stream], str] = {}

    def enqueue(key: str, count: int) -> None:
        for _ in range(count):
            waiting[threads.submit(Stream, urls[key], stage, until=last_end, headers=headers[key])] = key
        wait_until(lambda: queued(shared_cluster) == len(waiting), f"{len(waiting)} waiting requests")

    with ThreadPoolExecutor(2 * BACKLOG) as threads:
        try:
            # One key gets all places, and none of its answers is interrupted.
            running = [Stream(urls["bulk"], stage, until=end, headers=headers["bulk"]) for end in ends]
            enqueue("bulk", BACKLOG)
            enqueue("chat", 1)
            ends[0].touch()
            running[0].finish()
            started, _ = wait(waiting, TIMEOUT, FIRST_COMPLETED)
            assert [waiting[each] for each in started] == ["chat" if STAGES[stage]["fair_keys"] else "bulk"]
        finally:
            for end in [*ends, last_end]:
                end.touch()
        for stream in [*running[1:], *(each.result() for each in waiting)]:
            stream.finish()


def queued(cluster: Cluster) -> float:
    return sum(read_metric(url, "mosec_dispatch_queue_requests") for url in cluster.urls)


def test_an_engine_needs_its_capacity(shared_cluster: Cluster) -> None:
    with pytest.raises(AssertionError, match=r"stages\[0\].fair_keys: needs the capacity .* set `max_concurrency`"):
        deploy(shared_cluster, APP | {"fair_keys": True})
