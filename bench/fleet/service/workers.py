"""Workers that return each item. Models first sleep for the item's `work` times their mean `seconds`."""

import asyncio
import json
import statistics
import time
from collections.abc import AsyncIterator, Iterator
from typing import Any

from mosec import Handle, WebSocketWorker, Worker

Item = dict[str, Any]


class Forward(Worker):
    def forward(self, item: Item) -> Item:
        return item


class Call(Worker):
    def __init__(self, model: Handle) -> None:
        self.model = model

    async def forward(self, item: Item) -> Any:
        return await self.model(item)


class Model(Worker):
    def __init__(self, seconds: float) -> None:
        self.seconds = seconds


class Sleep(Model):
    def forward(self, item: Item) -> Item:
        time.sleep(self.seconds * item["work"])
        return item


class Batch(Model):
    def forward(self, items: list[Item]) -> list[Item]:
        time.sleep(self.seconds * statistics.fmean(item["work"] for item in items))
        return items


class Generate(Model):
    def forward(self, item: Item) -> Iterator[Item]:
        for part in ({}, item):
            time.sleep(self.seconds * item["work"] / 2)
            yield part


class Job(Sleep):
    def forward(self, item: Item) -> Item:
        return {"item": super().forward(item), "finished": time.monotonic()}


class Session(WebSocketWorker):
    """Answers one message, and closes the connection."""

    def __init__(self, seconds: float) -> None:
        self.seconds = seconds

    async def forward(self, messages: AsyncIterator[bytes | str]) -> AsyncIterator[Item]:
        item = json.loads(await anext(messages))
        await asyncio.sleep(self.seconds * item["work"])
        yield item
