"""Stages with and without faults in their batches. Each request is a list of numbers."""

import asyncio
import random
import time
import uuid

import numpy as np

from mosec import Done, Runtime, Server, SSEWorker, StepWorker, Worker, batch_key

# A batch starts when it is full, also on a busy machine.
BATCHES = {"max_batch_size": 16, "max_wait": "50ms"}


def pad(rows):
    width = max(map(len, rows))
    return np.array([row + [0] * (width - len(row)) for row in rows], np.float32)


class Mean(Worker):
    def forward(self, rows):
        means = pad(rows).sum(axis=1) / [len(row) for row in rows]
        return [{"mean": float(mean)} for mean in means]


class WrongPadding(Worker):
    def forward(self, rows):
        return [{"mean": float(mean)} for mean in pad(rows).mean(axis=1)]


class Swapped(Mean):
    """Sorts its inputs, but does not restore their order."""

    def forward(self, rows):
        return super().forward(sorted(rows, key=len))


class NoPadding(Worker):
    def forward(self, rows):
        return np.stack(rows).mean(axis=1).tolist()


class Random(Worker):
    def forward(self, rows):
        return [{"mean": random.random()} for _ in rows]


class Stamped(Mean):
    def forward(self, rows):
        stamps = {"id": str(uuid.uuid4()), "created": time.time_ns(), "size": len(rows)}
        return [result | stamps for result in super().forward(rows)]


class Apart(Mean):
    @batch_key
    def length(self, row):
        return len(row)


class Single(Worker):
    def forward(self, row):
        return row


class Events(SSEWorker):
    def forward(self, rows):
        for index, row in enumerate(rows):
            self.send_stream_event(str(row), index)
        return rows


class Steps(StepWorker):
    def start(self, row):
        return [*row, 0, 0]

    def step(self, states):
        time.sleep(0.005)
        return [state.pop() if len(state) > 1 else Done(state[0]) for state in states]


class Yields(Worker):
    def forward(self, result):
        yield result


class Caller(Worker):
    def __init__(self, model):
        self.model = model

    async def forward(self, row):
        return await self.model(row)


class SharedState(Worker):
    async def forward(self, row):
        self.row = row
        await asyncio.sleep(0.02)
        return self.row


def create_server():
    server = Server()
    mean = Runtime(Mean, **BATCHES)
    routes = {
        f"/{worker.__name__}": [Runtime(worker, **BATCHES)]
        for worker in (WrongPadding, Swapped, NoPadding, Random, Stamped, Apart, Events)
    }
    single = Runtime(Single)
    routes |= {
        "/Mean": [mean],
        "/Single": [single],
        "/Later": [single, mean],
        "/Yields": [mean, Runtime(Yields)],
        "/Caller": [Runtime(Caller, calls={"model": mean})],
        "/Steps": [Runtime(Steps, max_batch_size=8)],
        "/SharedState": [Runtime(SharedState, max_concurrency=8)],
    }
    server.register_runtime(routes)
    return server
