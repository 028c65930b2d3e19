"""Workers that send parts. Their streams stay open until the file in the request exists."""

import asyncio
import os
import time

from mosec import Done, StepWorker, Worker


class Generator(Worker):
    async def forward(self, path):
        yield "first"
        while not await asyncio.to_thread(os.path.exists, path):
            await asyncio.sleep(0.01)
        yield "last"


class Steps(StepWorker):
    def start(self, path):
        yield "first"
        while not os.path.exists(path):
            yield None
        yield Done("last")

    def step(self, states):
        time.sleep(0.01)
        return [next(state) for state in states]
