"""A model that numbers its requests, with two callers in front of it."""

import asyncio
import time
from pathlib import Path

from mosec import Server, Worker


class Model(Worker):
    count = 0

    def forward(self, item):
        if gate := item.get("gate"):
            Path(gate).touch()
            while Path(gate).exists():
                time.sleep(0.01)
        # Shorter batches would be prefetched.
        time.sleep(0.06)
        self.count += 1
        return self.count


class Inner(Worker):
    def __init__(self, model):
        self.model = model

    async def forward(self, item):
        return max(await asyncio.gather(*(self.model(item) for _ in range(item.get("calls", 1)))))


class Outer(Inner):
    async def forward(self, item):
        return await self.model(item)


if __name__ == "__main__":
    server = Server()
    model = server.append_worker(Model, route="/model")
    inner = server.append_worker(Inner, calls={"model": model}, route="/inner")
    server.append_worker(Outer, calls={"model": inner}, route="/outer", jobs=True)
    server.run()
