"""Sends requests at random times without waiting for answers. Times are seconds since the start of a run.

The client speaks just enough HTTP/1.1, because it shares the processors with the server.
"""

import asyncio
import contextlib
import functools
import itertools
import json
import math
import random
import re
import resource
import time
from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import NamedTuple

Connection = tuple[asyncio.StreamReader, asyncio.StreamWriter]
RIGHT, WRONG = "right", "wrong"


class Request(NamedTuple):
    body: bytes
    is_right: Callable[[bytes], bool]
    #: Relative to the mean. Rates count it, so that a server gains nothing by answering only cheap requests.
    work: float = 1
    key: str = ""


class Result(NamedTuple):
    request: Request
    due: float
    sent: float
    finished: float
    #: `RIGHT`, `WRONG`, "gave up", "disconnected", or a status other than 200.
    outcome: str

    @property
    def latency(self) -> float:
        return self.finished - self.due


Schedule = list[tuple[float, Request]]


def numbered_requests(
    seed: int = 0, varies: bool = False, max_work: float = math.inf, key: str = ""
) -> Iterator[Request]:
    """Yields requests whose answer is their body. If their work `varies`, it is exponential with a mean of 1."""
    generator = random.Random(seed)
    for number in itertools.count():
        work = round(min(generator.expovariate(1), max_work), 3) if varies else 1
        item = {"number": number, "work": work}
        yield Request(json.dumps(item).encode(), functools.partial(ends_with, item), work, key)


def ends_with(item: object, body: bytes) -> bool:
    """Returns whether the body, or the last event in it, is the item."""
    try:
        return bool(json.loads(body.rpartition(b"data:")[2]) == item)
    except ValueError:
        return False


def poisson(requests: Iterator[Request], rate: float, start: float, end: float, seed: int) -> Schedule:
    """Returns the arrivals of a Poisson process, given that their number is the expected one."""
    generator = random.Random(f"{seed} {start}")
    times = sorted(generator.uniform(start, end) for _ in range(round(rate * (end - start))))
    return [(due, next(requests)) for due in times]


def answer_rate(results: Iterable[Result], start: float, end: float) -> float:
    """Returns the right answers per second that arrived in a period."""
    work = sum(each.request.work for each in results if each.outcome == RIGHT and start < each.finished <= end)
    return work / (end - start)


def allow_many_connections() -> None:
    _, most = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (most, most))


class Client:
    """Posts to `path` at random ones of the `addresses`, and disconnects `patience` seconds after the arrival."""

    def __init__(self, addresses: Sequence[str], patience: float, path: str = "/inference") -> None:
        self._addresses = addresses
        self._patience = patience
        self._path = path
        self._idle: dict[str, list[Connection]] = {address: [] for address in addresses}

    def send(self, schedule: Schedule) -> list[Result]:
        """Sends each request at its time, without retries. Returns the results in this order."""

        async def run() -> list[Result]:
            with self._run():
                tasks = []
                for due, request in sorted(schedule, key=lambda arrival: arrival[0]):
                    if due > self._now():
                        await asyncio.sleep(due - self._now())
                    tasks.append(asyncio.create_task(self._post(request, due)))
                return await asyncio.gather(*tasks)

        return asyncio.run(run())

    def repeat(self, requests: Iterator[Request], starts: Iterable[float], end: float) -> list[Result]:
        """Runs a client from each of the `starts` until `end`. It waits for each answer before its next request."""
        results: list[Result] = []

        async def run_client(start: float) -> None:
            await asyncio.sleep(start)
            while self._now() < end:
                results.append(await self._post(next(requests), self._now()))

        async def run() -> None:
            with self._run():
                await asyncio.gather(*map(run_client, starts))

        asyncio.run(run())
        return results

    @contextlib.contextmanager
    def _run(self) -> Iterator[None]:
        self._start, self._balancer = time.monotonic(), random.Random(0)
        try:
            yield
        finally:
            for idle in self._idle.values():
                while idle:
                    idle.pop()[1].close()

    def _now(self) -> float:
        return time.monotonic() - self._start

    async def _post(self, request: Request, due: float) -> Result:
        sent = self._now()
        try:
            async with asyncio.timeout(due + self._patience - sent):
                status, body = await self._exchange(self._balancer.choice(self._addresses), request)
            outcome = status if status != "200" else RIGHT if request.is_right(body) else WRONG
        except TimeoutError:
            outcome = "gave up"
        except (OSError, EOFError):
            outcome = "disconnected"
        return Result(request, due, sent, self._now(), outcome)

    async def _exchange(self, address: str, request: Request) -> tuple[str, bytes]:
        idle = self._idle[address]
        while idle and idle[-1][0].at_eof():
            idle.pop()[1].close()
        host, port = address.split(":")
        reader, writer = idle.pop() if idle else await asyncio.open_connection(host, port)
        with contextlib.ExitStack() as cleanup:
            cleanup.callback(writer.close)
            key = f"authorization: Bearer {request.key}\r\n" if request.key else ""
            headers = f"host: {address}\r\n{key}content-type: application/json\r\ncontent-length: {len(request.body)}"
            writer.write(f"POST {self._path} HTTP/1.1\r\n{headers}\r\n\r\n".encode() + request.body)
            head = (await reader.readuntil(b"\r\n\r\n")).decode().lower()
            body = await read_body(reader, head)
            if "\nconnection: close" not in head:
                cleanup.pop_all()
                idle.append((reader, writer))
        return head.split()[1], body


async def read_body(reader: asyncio.StreamReader, head: str) -> bytes:
    if length := re.search(r"\ncontent-length: (\d+)", head):
        return await reader.readexactly(int(length[1]))
    body = b""
    while chunk := (await reader.readexactly(int(await reader.readuntil(b"\r\n"), 16) + 2))[:-2]:
        body += chunk
    return body
