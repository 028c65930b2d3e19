"""Sends the load of compare.py, and records responses and replicas. Times are seconds since its start."""

import asyncio
import math
import random
import sys
import time
from dataclasses import dataclass, field
from itertools import pairwise
from pathlib import Path

import aiohttp
from model import REQUEST_SECONDS, count_replicas

# Requests per second. The low rate keeps one replica busy for half of the time.
LOW_RATE = 2.5
HIGH_RATE = 5 * LOW_RATE
# The fewest replicas that are faster than the high rate. This does not depend on the target of an autoscaler.
NEEDED_REPLICAS = math.floor(HIGH_RATE * REQUEST_SECONDS) + 1
# Long enough for the queue that builds up before an autoscaler reacts.
TIMEOUT_SECONDS = 120
SAMPLE_SECONDS = 0.1


@dataclass(frozen=True)
class Server:
    name: str
    url: str
    registry: Path


@dataclass(frozen=True)
class Step:
    rise: float
    fall: float
    end: float

    def arrivals(self, seed: int) -> list[float]:
        """Returns the times of the requests. Each phase has exactly its mean rate.

        They are random only from the step on, because an earlier burst would let a server grow in advance.
        """
        generator = random.Random(seed)
        phases = [(self.rise, self.fall, HIGH_RATE), (self.fall, self.end, LOW_RATE)]
        return [number / LOW_RATE for number in range(round(self.rise * LOW_RATE))] + sorted(
            generator.uniform(start, end) for start, end, rate in phases for _ in range(round((end - start) * rate))
        )


@dataclass(frozen=True)
class Request:
    due: float
    finished: float
    pid: int | None  # of the replica; `None` if the request failed


@dataclass
class Record:
    name: str
    requests: list[Request] = field(default_factory=list)  # in the order in which they finished
    replicas: list[tuple[float, int]] = field(default_factory=list)

    @property
    def failures(self) -> int:
        return sum(request.pid is None for request in self.requests)

    def seconds_until_ready(self, since: float) -> float:
        """Returns the time until the needed number of replicas have each responded, or infinity."""
        pids = set()
        for request in self.requests:
            if request.finished >= since and request.pid is not None:
                pids.add(request.pid)
                if len(pids) == NEEDED_REPLICAS:
                    return request.finished - since
        return math.inf

    def replicas_before(self, moment: float) -> int:
        return [count for at, count in self.replicas if at < moment][-1]

    def replica_seconds(self, until: float) -> float:
        return sum(count * max(0, min(end, until) - start) for (start, count), (end, _) in pairwise(self.replicas))

    def p99(self, start: float, end: float) -> float:
        """Returns the latency of the requests that were due in a period, including any delay of the client."""
        latencies = sorted(request.finished - request.due for request in self.requests if start <= request.due < end)
        return latencies[math.ceil(0.99 * len(latencies)) - 1] if latencies else math.nan


async def measure(server: Server, arrivals: list[float], end: float) -> Record:
    """Sends each request at its time, without waiting for earlier responses and without retries."""
    record = Record(server.name)
    start = time.monotonic()

    def now() -> float:
        return time.monotonic() - start

    async def send(number: int, due: float) -> None:
        await asyncio.sleep(due - now())
        pid = await post(server, number)
        record.requests.append(Request(due, now(), pid))

    async with asyncio.TaskGroup() as tasks:
        for number, due in enumerate(arrivals):
            tasks.create_task(send(number, due))
        while now() < end:
            record.replicas.append((now(), count_replicas(server.registry)))
            await asyncio.sleep(SAMPLE_SECONDS)
    return record


async def post(server: Server, number: int) -> int | None:
    """Returns the process ID of the replica, or `None` if the response is missing or wrong."""
    timeout = aiohttp.ClientTimeout(total=TIMEOUT_SECONDS)
    try:
        async with aiohttp.request("POST", server.url, json={"number": number}, timeout=timeout) as response:
            response.raise_for_status()
            body = await response.json()
        if body["number"] != number:
            raise ValueError(f"wrong response {body}")
        return int(body["pid"])
    except (aiohttp.ClientError, TimeoutError, KeyError, ValueError) as error:
        print(f"{server.name}: request {number} failed: {error!r}", file=sys.stderr)
        return None
