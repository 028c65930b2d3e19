"""Serves the shape in the variable `SHAPE` with workers that sleep. Most shapes can answer 20 requests per second."""

import asyncio
import os
import random
import time
from collections.abc import Iterator
from typing import Any

import mosec
from mosec import Handle, Runtime, Server, Worker

# shapes.py computes the capacities from these numbers, and from the sizes and times of batches.
REPLICAS = 4
SECONDS = 0.2
CALLS = 3
Item = dict[str, Any]


class Sleep(Worker):
    def __init__(self, seconds: float = SECONDS) -> None:
        self.seconds = seconds

    def forward(self, item: Item) -> Item:
        time.sleep(self.seconds * item["work"])
        return item


class Batch(Worker):
    def forward(self, items: list[Item]) -> list[Item]:
        time.sleep(0.24 + 0.04 * len(items))
        return items


class SlowBatch(Worker):
    def forward(self, items: list[Item]) -> list[Item]:
        time.sleep(0.8)
        return items


class Tenants(Worker):
    def __init__(self, count: int) -> None:
        self.count = count

    # The other shapes also run with release 0.3.0.
    @getattr(mosec, "batch_key", lambda method: method)  # type: ignore[untyped-decorator]
    def tenant(self, item: Item) -> int:
        return random.Random(item["number"]).randrange(self.count)

    def forward(self, items: list[Item]) -> list[Item]:
        time.sleep(SECONDS + 0.02 * len(items))
        return items


class Generate(Worker):
    def forward(self, item: Item) -> Iterator[Item]:
        for part in ({}, {}, item):
            time.sleep(SECONDS / 3)
            yield part


class Loop(Worker):
    def __init__(self, model: Handle) -> None:
        self.model = model

    async def forward(self, item: Item) -> Any:
        for _ in range(CALLS):
            item = await self.model(item)
        return item


class FanOut(Loop):
    async def forward(self, item: Item) -> Any:
        results = await asyncio.gather(*(self.model(item) for _ in range(CALLS)))
        return item if results == [item] * CALLS else results


class FirstFails(Sleep):
    def __init__(self, seconds: float, share: float) -> None:
        super().__init__(seconds)
        self.share = share

    def forward(self, item: Item) -> Item:
        if self.worker_id == 1 and random.random() < self.share:
            raise RuntimeError("the device is lost")
        return super().forward(item)


def create_server(shape: str) -> Server:
    server = Server(capacity=100) if shape == "short-queue" else Server()
    match shape:
        case "sleep" | "short-queue":
            server.append_worker(Sleep, num=REPLICAS)
        case "queue-timeout":
            server.append_worker(Sleep, num=REPLICAS, queue_timeout="250ms")
        case "slow":
            server.append_worker(Sleep, num=REPLICAS, args={"seconds": 0.5})
        case "batches":
            server.append_worker(Batch, num=REPLICAS, max_batch_size=4)
        case "slow-batches":
            server.append_worker(SlowBatch, max_batch_size=4)
        case "few-tenants" | "many-tenants":
            count = 6 if shape == "few-tenants" else 1000
            server.append_worker(Tenants, num=REPLICAS, max_batch_size=8, args={"count": count})
        case "stages":
            for share in (0.25, 0.5, 1):
                server.append_worker(Sleep, num=REPLICAS, args={"seconds": share * SECONDS})
        case "loop" | "fan-out":
            model = Runtime(Sleep, num=REPLICAS, args={"seconds": SECONDS / CALLS})
            server.append_worker(Loop if shape == "loop" else FanOut, num=REPLICAS, calls={"model": model})
        case "generator":
            server.append_worker(Generate, num=REPLICAS)
        case "engine" | "engine-unlimited":
            slots = 2
            limit: dict[str, Any] = {"max_concurrency": slots} if shape == "engine" else {}
            command = f"python engine.py {{socket}} {slots} {slots * SECONDS}"
            server.append_engine(command, replicas=REPLICAS, route="/inference", **limit)
        case "failing":
            server.append_worker(FirstFails, num=4, args={"seconds": 0.1, "share": 1})
        case "flaky":
            server.append_worker(FirstFails, num=3, args={"seconds": 0.2 / 3, "share": 0.3})
    return server


if __name__ == "__main__":
    create_server(os.environ["SHAPE"]).run()
