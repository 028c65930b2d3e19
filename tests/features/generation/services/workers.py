"""A generator, and stages that can run before it or call others."""

import asyncio
import time
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

from counting import count, occupy_gpu

from mosec import Handle, ValidationError, Worker


class Prepare(Worker):
    """Doubles `max_tokens`."""

    def forward(self, data: list[dict[str, Any]]) -> list[dict[str, Any]]:
        if any(request["max_tokens"] < 1 for request in data):
            raise ValidationError("max_tokens must be positive")
        return [request | {"max_tokens": request["max_tokens"] * 2} for request in data]


class Count(Worker):
    def __init__(self) -> None:
        occupy_gpu()

    async def forward(self, data: dict[str, Any]) -> AsyncIterator[dict[str, Any]]:
        async for chunk in count(data):
            yield chunk


class Ask(Worker):
    def __init__(self, llm: Handle) -> None:
        self.llm = llm

    async def forward(self, data: dict[str, Any]) -> Any:
        return await self.llm(data, path="/v1/chat/completions")


class Relay(Worker):
    def __init__(self, callee: Handle) -> None:
        self.callee = callee

    async def forward(self, data: dict[str, Any]) -> Any:
        return await self.callee(data)


class Gather(Relay):
    async def forward(self, data: dict[str, Any]) -> Any:
        return await asyncio.gather(*(self.callee(data) for _ in range(4)))


class Hold(Worker):
    """Creates the file `started`, and responds when the file `until` exists. It does not start while `pause` exists."""

    def __init__(self, pause: str | None = None) -> None:
        while pause and Path(pause).exists():
            time.sleep(0.01)

    def forward(self, data: dict[str, Any]) -> dict[str, Any]:
        Path(data["started"]).touch()
        while not Path(data["until"]).exists():
            time.sleep(0.01)
        return data
