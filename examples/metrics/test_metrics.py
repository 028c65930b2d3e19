"""Tests that the page of the service has the metrics of all workers, on one machine and on a cluster."""

from collections.abc import Callable
from pathlib import Path
from types import ModuleType
from typing import Any

import pytest
from kit import wait_until

pytest.importorskip("prometheus_client", reason="examples/metrics/requirements.txt is not installed")

SCRIPT = Path(__file__).with_name("server.py")


@pytest.mark.parametrize("mode", ["standalone", "cluster"])
def test_page_has_the_counts_of_all_workers(
    mode: str,
    serve: Callable[..., Any],
    client: ModuleType,
    run_client: Callable[..., str],
    map_concurrently: Callable[..., list[Any]],
) -> None:
    with serve(SCRIPT, mode) as service:
        # Send more requests at the same time than one worker accepts, so that both workers get some.
        responses = map_concurrently(lambda _: client.count_words(service.url, "Apples and 2 pears"), range(32))
        assert responses == [{"words": 4}] * 32
        expected = {"a": 64, "p": 32, "other": 32}
        wait_until(lambda: client.read_letters(service.url) == expected, "the page has all counts")
        assert "a 64" in run_client(service.url, "plums").splitlines()
