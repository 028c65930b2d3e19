"""Streams from llama.cpp while engines and an agent are killed, and the pipeline is updated."""

import contextlib
import functools
import math
import threading
import time
from collections import Counter
from collections.abc import Set
from pathlib import Path

import openai
import psutil
import pytest
from kit import Cluster, Load, read_metric, wait_until
from support import Stream, client, deploy, llama_stage, ready_replicas, wait_for_exit

STREAMS = 64
REPLICAS = 4
KILL_INTERVAL = 10
# Length of a stream whose engine is killed. An engine sends a short one before a busy client has read its first token.
LONG_TOKENS = 240


class Faults(Load):
    """Keeps streams open and kills engines, until the end of the `with` block."""

    def __init__(self, cluster: Cluster, tokens: int) -> None:
        # The revision of each complete stream, and the error of each interrupted one.
        self.complete: list[str] = []
        self.interrupted: list[str] = []
        self.killed_engines = 0
        self._cluster = cluster
        self._tokens = tokens
        self._next_kill = 0.0
        self._kill_lock = threading.Lock()
        for url in cluster.urls:
            client(url, "llama")  # otherwise, each thread would create its own
        super().__init__(*[functools.partial(self._stream, url) for url in cluster.urls] * (STREAMS // 2))

    @property
    def requests(self) -> int:
        return len(self.complete) + len(self.interrupted)

    def wait_for_requests(self, number: int) -> None:
        """Waits until this number of further requests has ended. The time limit applies to each of them."""
        for goal in range(self.requests, self.requests + number):
            self.wait_until(lambda goal=goal: self.requests > goal, "another stream has ended")

    def _stream(self, url: str) -> None:
        engines = ready_replicas(self._cluster) if self._claim_kill() else None
        tokens = self._tokens if engines is None else LONG_TOKENS
        try:
            stream = Stream(url, "llama", tokens)
        except openai.APIError as error:
            raise AssertionError(f"a request failed before its response began: {error.body}") from error
        try:
            if engines is not None:
                self._kill(stream, engines.keys())
            assert stream.finish().tokens == tokens
            self.complete.append(stream.replica.revision)
        except openai.APITimeoutError:
            raise
        except openai.APIError as error:
            self.interrupted.append(type(error).__name__)

    def _claim_kill(self) -> bool:
        """Returns whether this client kills the next engine."""
        with self._kill_lock:
            if is_due := bool(self.complete) and time.monotonic() >= self._next_kill:
                self._next_kill = math.inf
            return is_due

    def _kill(self, stream: Stream, engines: Set[int]) -> None:
        try:
            # Without any ready replica, requests would fail by design.
            if any(map(psutil.pid_exists, engines - {stream.replica.pid})):
                with contextlib.suppress(psutil.NoSuchProcess):  # another fault has ended the engine
                    psutil.Process(stream.replica.pid).kill()
                    self.killed_engines += 1
        finally:
            self._next_kill = time.monotonic() + KILL_INTERVAL


@pytest.mark.long
def test_streams_are_exact_or_raise_an_error(cluster: Cluster, model: Path) -> None:
    requests, tokens = 5000, 32
    stage = llama_stage(model) | {"replicas": REPLICAS, "spread": {"by": "node"}}
    deploy(cluster, stage)
    assert set(ready_replicas(cluster).values()) == {"agent-1", "agent-2"}
    start = time.monotonic()
    with Faults(cluster, tokens) as load:
        load.wait_until(lambda: load.interrupted, "a killed engine has interrupted a stream")
        load.wait_for_requests(requests // 3)

        engines = psutil.Process(cluster.daemons["agent-2"].pid).children(recursive=True)
        cluster.kill("agent-2")
        wait_for_exit(engines)
        load.wait_for_requests(STREAMS)
        cluster.start_agent(2)
        load.wait_for_requests(requests // 3)

        deploy(cluster, stage, revision="new", rollout={"max_parallel": 1})
        load.wait_until(lambda: "new" in load.complete, "the new revision has completed a stream")
        load.wait_for_requests(requests - load.requests)

    retries = sum(read_metric(url, "mosec_dispatch_retries_total", required=False) for url in cluster.urls)
    print(f"\n{load.requests} requests for {tokens} tokens, {STREAMS} at a time, in {time.monotonic() - start:.0f} s")
    print(f"faults: {load.killed_engines} killed engines, 1 killed agent, 1 rolling update")
    print(f"complete and exact: {len(load.complete)}, by revision: {dict(Counter(load.complete))}")
    print(f"interrupted: {len(load.interrupted)}, by error: {dict(Counter(load.interrupted))}")
    print(f"no wrong token, and no error before a response; retries of the gateways: {retries:.0f}")
    # A killed engine interrupts only its own streams.
    assert len(load.interrupted) <= load.killed_engines * stage["max_concurrency"] + STREAMS
    wait_until(lambda: len(ready_replicas(cluster)) == REPLICAS, "all engines are ready again")
