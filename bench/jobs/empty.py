"""Compares empty jobs with Celery and Redis. Each side submits all jobs, and then fetches and checks all results."""

import asyncio
import contextlib
import gc
import statistics
import sys
import time
from argparse import Namespace
from collections import defaultdict
from collections.abc import Callable, Iterator

import aiohttp
import celery_tasks
from celery import group
from common import ENDPOINT, run_batch, scratch, serve
from figures import ratio, spread, table
from kit import HOST, TIMEOUT, Process, free_port

JOBS = 5000
CONNECTIONS = 64
SYNCED = "Each job and result is synced to the disk before it is confirmed"
EACH_SECOND = "Redis syncs once a second, so a power failure loses confirmed jobs"

Run = Callable[[int], list[int]]


def measure(options: Namespace) -> None:
    count, rates = int(JOBS * options.scale), defaultdict(list)
    with serve(options, "echo", BATCH_SIZE=1) as service, celery("solo") as solo, celery("prefork") as prefork:
        runs: dict[tuple[str, str], Run] = {
            ("Single jobs", SYNCED): lambda count: asyncio.run(single_jobs(service.url, count)),
            ("Lines of a batch", SYNCED): lambda count: list(run_batch(service, range(count))),
            ("Celery, solo", EACH_SECOND): solo,
            ("Celery, prefork", EACH_SECOND): prefork,
        }
        for run in runs.values():
            run(100)
        for number in range(options.rounds):
            for side in list(runs)[:: -1 if number % 2 else 1]:
                start = time.perf_counter()
                assert runs[side](count) == list(range(count)), side
                rates[side].append(count / (time.perf_counter() - start))
    best = max((values for (name, _), values in rates.items() if name.startswith("Celery")), key=statistics.median)
    rows = ([*side, spread(values), ratio(values, best)] for side, values in rates.items())
    print(table([f"{count:,} empty jobs", "Durability", "Jobs/s", "Against the faster Celery"], rows, labels=2))


async def single_jobs(url: str, count: int) -> list[int]:
    locations, results = [""] * count, [-1] * count

    async def submit(numbers: Iterator[int]) -> None:
        for number in numbers:
            async with session.post(ENDPOINT, json=number, headers={"prefer": "respond-async"}) as response:
                body = await response.read()
                assert response.status == 202, body
                locations[number] = response.headers["location"]

    async def fetch(numbers: Iterator[int]) -> None:
        for number in numbers:
            while (response := await session.get(f"{locations[number]}/result")).status == 409:
                await response.read()
                await asyncio.sleep(0.1)
            results[number] = int(await response.read())

    async with aiohttp.ClientSession(url) as session:
        for step in (submit, fetch):
            numbers = iter(range(count))
            await asyncio.gather(*(step(numbers) for _ in range(CONNECTIONS)))
    return results


@contextlib.contextmanager
def celery(pool: str) -> Iterator[Run]:
    port = free_port()
    url = f"redis://{HOST}:{port}/0"
    server = ["redis-server", "--bind", HOST, "--port", port, "--appendonly", "yes", "--appendfsync", "everysec"]
    worker = [sys.executable, celery_tasks.__file__, url, f"--pool={pool}"]
    with scratch() as directory, Process(server, directory / "redis.log", cwd=directory) as redis:
        redis.wait_until(lambda: "Ready to accept" in redis.output, "the start of Redis")
        with Process(worker, directory / "celery.log", start_new_session=True), celery_tasks.create_app(url) as app:
            echo = app.tasks["echo"]
            yield lambda count: group([echo.s(n) for n in range(count)], app=app)().get(timeout=TIMEOUT)
            # Results unsubscribe when they are collected, which needs Redis.
            gc.collect()
