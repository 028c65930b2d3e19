"""Each accepted job gets exactly one right result while processes are killed and paused.

A job may fail after three lost attempts, so each round has two overlapping faults, and then waits for its jobs.
MOSEC_TEST_SEED selects other faults and times.
"""

import contextlib
import itertools
import json
import os
import random
import signal
import sqlite3
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from http.client import HTTPException
from typing import Any

import pytest
from jobs.failures.rig import AS_JOB, Rig, both_stores, paused
from kit import Response, fetch, is_running, wait_until
from kit.postgres import Postgres

LEASE = 2


class Faults:
    def __init__(self, rig: Rig, postgres: Postgres, seed: int) -> None:
        self.rig, self.postgres, self.random = rig, postgres, random.Random(seed)
        self.workers = rig.directory / "workers"
        self.workers.mkdir()

    def plan(self, *targets: str) -> Iterator[tuple[str, str]]:
        """Yields each fault once before it repeats any."""
        faults = list(itertools.product(["killed", "paused"], targets))
        while True:
            yield from self.random.sample(faults, len(faults))

    def live_workers(self) -> list[int]:
        return sorted(filter(is_running, map(int, os.listdir(self.workers))))

    @contextlib.contextmanager
    def inject(self, action: str, target: str, leader: int) -> Iterator[None]:
        number = leader if target == "member" else self.random.choice([1, 2])
        if target == "postgres":
            with getattr(self.postgres, action)():
                yield
            return
        pid = self.live_workers()[-number] if target == "worker" else self.rig.daemons[f"{target}-{number}"].pid
        if action == "paused":
            with paused(pid):
                yield
        elif target == "worker":
            os.kill(pid, signal.SIGKILL)
            yield
        else:
            self.rig.kill(f"{target}-{number}")
            yield
            getattr(self.rig, f"start_{target}")(number)

    def wait_for_recovery(self) -> int:
        """Returns the leader."""
        self.rig.wait_until_ready()
        self.rig.wait_until(lambda: len(self.live_workers()) >= 2, "two workers")
        return int(self.rig.wait_until(lambda: self.rig.status()["leader"], "a leader", ignore=(AssertionError,)))


class Client:
    """Repeats requests at the other gateway, as a load balancer would. Each number is one job."""

    def __init__(self, urls: list[str]) -> None:
        self.urls = urls
        self.paths: dict[int, str] = {}

    def submit(self, number: int) -> None:
        headers = {**AS_JOB, "idempotency-key": str(number)}
        response = self._send(number, lambda url: fetch(f"{url}/p", b"%d" % number, headers))
        assert response.status == 202, response
        self.paths[number] = response.headers["location"]

    def result(self, number: int) -> Any:
        response = self._send(number + 1, lambda url: fetch(f"{url}{self.paths[number]}/result"))
        assert response.status == 200, response
        return json.loads(response.body)

    def _send(self, first: int, send: Callable[[str], Response]) -> Response:
        turns = itertools.count(first)

        def answer() -> Response | None:
            response = send(self.urls[next(turns) % 2])
            is_early = response.status in (409, 503) and response.headers.get("mosec-job-status") != "failed"
            return None if is_early else response

        return wait_until(answer, "an answer", ignore=(OSError, HTTPException), pause=0.05)


@contextlib.contextmanager
def threads(number: int) -> Iterator[ThreadPoolExecutor]:
    """After a failure, it does not let each remaining job wait for its time limit."""
    pool = ThreadPoolExecutor(number)
    try:
        yield pool
    finally:
        pool.shutdown(cancel_futures=True)


def run_round(faults: Faults, pair: list[tuple[str, str]], client: Client, numbers: range, longest: float) -> list[Any]:
    leader = faults.wait_for_recovery()
    start = numbers.start + faults.random.uniform(0.2, 0.7) * len(numbers)
    with threads(16) as writers, threads(4) as readers:
        submissions = {number: writers.submit(client.submit, number) for number in numbers}
        results = readers.map(lambda number: submissions[number].result() or client.result(number), numbers)
        submissions[int(start)].result()
        with contextlib.ExitStack() as active:
            for action, target in pair:
                active.enter_context(faults.inject(action, target, leader))
                time.sleep(faults.random.uniform(0, longest / 2))
        return list(results)


def count(rig: Rig, postgres: Postgres, rows: str) -> int:
    if not rig.is_sqlite:
        return int(postgres.query(f"SELECT count(*) FROM {rows}", rig.store))
    with contextlib.closing(sqlite3.connect(rig.store)) as connection:
        return int(connection.execute(f"SELECT count(*) FROM {rows}").fetchone()[0])


@pytest.mark.parametrize(
    ("rounds", "size", "longest"),
    [pytest.param(6, 150, 1, id="short"), pytest.param(10, 1000, 3 * LEASE, id="10000", marks=pytest.mark.long)],
)
@both_stores
def test_each_job_gets_one_right_result(
    job_store: str, postgres: Postgres, rounds: int, size: int, longest: float
) -> None:
    seed = int(os.environ.get("MOSEC_TEST_SEED", "0"))
    with Rig(job_store, members=3) as rig:
        faults = Faults(rig, postgres, seed)
        rig.env["MOSEC_JOB_LEASE"] = f"{LEASE}s"
        rig.start(agents=2, gateways=2)
        rig.update(
            {"worker": "attempts:Square", "replicas": 2, "max_batch_size": 16, "env": {"WORKERS": faults.workers}}
        )
        plans = faults.plan("worker", "agent", "gateway"), faults.plan("member", *[] if rig.is_sqlite else ["postgres"])
        client, results = Client(rig.urls), []
        for start in range(0, rounds * size, size):
            pair = [next(plan) for plan in plans]
            print(f"{time.strftime('%X')} seed {seed}, from job {start}: {pair}")
            results += run_round(faults, pair, client, range(start, start + size), longest)

        numbers = range(rounds * size)
        assert [result["square"] for result in results] == [number**2 for number in numbers]
        with threads(4) as readers:
            assert list(readers.map(client.result, numbers)) == results, "a later run has replaced a result"
        assert count(rig, postgres, "mosec_jobs") == len(numbers)
        assert count(rig, postgres, "mosec_counters WHERE kind = 'unfinished'") == 0
        assert count(rig, postgres, "mosec_counters WHERE value = (SELECT sum(size) FROM mosec_messages)") == 1
        print(count(rig, postgres, "mosec_jobs WHERE attempt > 1"), "jobs needed several attempts")
