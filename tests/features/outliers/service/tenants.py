"""Workers that hold the models of 16 tenants. Files in `directory` break a replica, or keep it in a load."""

import asyncio
import functools
import os
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from mosec import Worker, batch_key


class Single(Worker):
    def __init__(self, directory: str, work: float = 0.005) -> None:
        self.directory, self.work = Path(directory), work
        self.model = functools.lru_cache(16)(self.load)

    def load(self, tenant: str) -> None:
        if tenant.startswith("bad"):
            raise OSError("the weights are damaged")

    def answer(self, tenant: str) -> Any:
        if (self.directory / f"broken-{self.worker_id}").exists():
            raise RuntimeError("the device is lost")
        while (self.directory / f"slow-{self.worker_id}").exists():
            (self.directory / f"loading-{self.worker_id}").touch()
            time.sleep(0.02)
        loads = self.model.cache_info().misses
        self.model(tenant)
        return {"replica": self.worker_id, "pid": os.getpid(), "loads": self.model.cache_info().misses - loads}

    def forward(self, tenant: Any) -> Any:
        time.sleep(self.work)
        return self.answer(tenant)


class Mixed(Single):
    def forward(self, tenants: Any) -> Any:
        time.sleep(self.work)
        return [self.answer(tenant) for tenant in tenants]


class Batches(Mixed):
    @batch_key
    def tenant(self, tenant: Any) -> Any:
        return tenant


class Concurrent(Single):
    async def forward(self, tenant: Any) -> Any:
        await asyncio.sleep(self.work)
        return self.answer(tenant)


class Stream(Single):
    def forward(self, tenant: Any) -> Iterator[Any]:
        yield super().forward(tenant)


class Named(Single):
    def forward(self, request: Any) -> Any:
        return self.answer(request["model"])
