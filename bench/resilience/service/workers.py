"""Workers whose responses a client can check."""

import asyncio
import os
import time
from collections.abc import AsyncIterator
from typing import Any

from mosec import Worker


class Sign(Worker):
    """Adds the variable `SIGNATURE` to a list. It sleeps as a stand-in for a model."""

    def forward(self, data: Any) -> Any:
        time.sleep(0.01)
        return [*data, os.environ["SIGNATURE"]]


class Count(Worker):
    async def forward(self, data: Any) -> AsyncIterator[str]:
        for number in range(data["count"]):
            yield f"{data['id']} {number}"
            await asyncio.sleep(0.1)


class Broken(Sign):
    def __init__(self) -> None:
        raise RuntimeError("this revision cannot start")
