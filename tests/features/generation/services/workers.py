"""A generator, and a stage that can run before it."""

from collections.abc import AsyncIterator
from typing import Any

from counting import count, occupy_gpu

from mosec import ValidationError, Worker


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
