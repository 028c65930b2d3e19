"""Workers with known times. They sleep like a model that waits for its GPU, so replicas do not compete for CPUs."""

import asyncio
import time
from typing import Any

from mosec import Worker


class Model(Worker):
    """Takes the same time for a batch of any size."""

    def __init__(self, millis: float) -> None:
        super().__init__()
        self.seconds = millis / 1000

    def forward(self, data: Any) -> Any:
        time.sleep(self.seconds)
        return data


class Requested(Worker):
    """Takes as many seconds as the request says."""

    def forward(self, data: float) -> float:
        time.sleep(data)
        return data


class Remote(Model):
    async def forward(self, data: Any) -> Any:
        await asyncio.sleep(self.seconds)
        return data


class Blocking(Model):
    async def forward(self, data: Any) -> Any:
        return super().forward(data)


class Caller(Worker):
    def __init__(self, model: Any) -> None:
        super().__init__()
        self.model = model

    async def forward(self, data: Any) -> Any:
        return await self.model(data)
