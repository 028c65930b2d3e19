"""Sends requests in the background while a test changes the cluster."""

import threading
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from typing import Any, Self

from .waiting import T, wait_until


class Load:
    """Calls each client repeatedly in its own thread, until the end of the `with` block.

    A client sends a request and checks the response. If it raises an error or returns `False`, the test fails.
    `pause`: seconds between the calls of one client, which leave the processors to other tests.
    """

    def __init__(self, *clients: Callable[[], object], pause: float = 0.05) -> None:
        #: Number of successful calls of each client.
        self.counts = [0] * len(clients)
        self._clients = clients
        self._pause = pause

    def __enter__(self) -> Self:
        self._stop = threading.Event()
        self._threads = ThreadPoolExecutor(len(self._clients))
        self._runs = [self._threads.submit(self._run, index) for index in range(len(self._clients))]
        return self

    def __exit__(self, *_error: object) -> None:
        self._stop.set()
        self._threads.shutdown()
        self.check()

    def check(self) -> None:
        """Raises the error of a client that has failed."""
        for run in self._runs:
            if run.done():
                run.result()

    def wait_until(self, condition: Callable[[], T | None], description: str, **options: Any) -> T:
        """Same as `kit.wait_until`, but fails at once if a client has failed."""
        return wait_until(condition, description, check=self.check, **options)

    def wait_for_responses(self, count: int) -> None:
        """Waits for this number of further successful calls of each client."""
        goals = [done + count for done in self.counts]
        self.wait_until(lambda: all(self.counts[i] >= goal for i, goal in enumerate(goals)), f"{count} more responses")

    def _run(self, index: int) -> None:
        while True:
            assert self._clients[index]() is not False, f"client {index} received a wrong response"
            self.counts[index] += 1
            if self._stop.wait(self._pause):
                return
