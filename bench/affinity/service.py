"""A worker that sleeps, and holds the models of 16 tenants."""

import asyncio
import functools
import json
import os
import time
from collections.abc import Iterator
from typing import Any

from mosec import Server, Worker, batch_key


class Single(Worker):
    def __init__(self, work: float, load: float) -> None:
        self.work = work
        self.load = functools.lru_cache(16)(lambda _tenant: time.sleep(load))

    def forward(self, tenant: Any) -> Any:
        self.load(tenant)
        time.sleep(self.work)
        return tenant


class Batches(Single):
    @batch_key
    def tenant(self, tenant: Any) -> Any:
        return tenant

    def forward(self, tenants: Any) -> Any:
        return [super().forward(tenants[0])] * len(tenants)


class Concurrent(Single):
    async def forward(self, tenant: Any) -> Any:
        self.load(tenant)
        await asyncio.sleep(self.work)
        return tenant


class Stream(Single):
    def forward(self, tenant: Any) -> Iterator[Any]:
        yield super().forward(tenant)


if __name__ == "__main__":
    stage = json.loads(os.environ["STAGE"])
    server = Server(pipeline="tenants", keys="required")
    server.append_worker(globals()[stage.pop("kind")], replicas=4, **stage)
    server.run()
