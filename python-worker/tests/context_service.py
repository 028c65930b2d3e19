"""Workers of each kind that return all public attributes of their `ctx`."""

import inspect
import json
from collections.abc import Mapping

import numpy as np

from mosec import Done, Runtime, Server, SSEWorker, StepWorker, WebSocketWorker, Worker
from mosec.mixin import TensorMixin

STAGE_TIMEOUT = "1h"


def read_attribute(ctx, name):
    """Calls a method if it has no parameters."""
    value = getattr(ctx, name)
    if not callable(value):
        return value
    if inspect.signature(value).parameters:
        return "a method with parameters"
    return value()


def to_json(value):
    if hasattr(value, "pairs"):  # a query keeps repeated names
        return value.pairs
    if isinstance(value, Mapping):
        return dict(value)
    return value


def describe(ctx):
    """Returns a word that no format of responses changes."""
    names = [name for name in dir(ctx) if not name.startswith("_")]
    attributes = {name: to_json(read_attribute(ctx, name)) for name in names}
    return "ctx_" + json.dumps(attributes, default=repr).encode().hex()


class Listing:
    request_headers = ("X-Listed", "x-absent", "x-request-id", "content-length")


class Plain(Listing, Worker):
    def forward(self, data, ctx):
        return describe(ctx)


class Batches(Listing, Worker):
    def forward(self, data, ctx):
        return [describe(each) for each in ctx]


class Groups(Batches):
    max_batch_cost = 1000


class First(Worker):
    """Lists a header that the later stage must not see."""

    request_headers = ("x-unlisted",)

    def forward(self, data):
        return data


class Events(Listing, SSEWorker):
    def forward(self, data, ctx):
        self.send_stream_event(describe(ctx))
        return data


class Generator(Listing, Worker):
    def forward(self, data, ctx):
        yield describe(ctx)


class Async(Listing, Worker):
    async def forward(self, data, ctx):
        return describe(ctx)


class AsyncGenerator(Listing, Worker):
    async def forward(self, data, ctx):
        yield describe(ctx)


class Steps(Listing, StepWorker):
    def start(self, data, ctx):
        return describe(ctx)

    def step(self, states):
        return [Done(state) for state in states]


class Socket(Listing, WebSocketWorker):
    async def forward(self, messages, ctx):
        yield describe(ctx)


class Tensors(Listing, TensorMixin, Worker):
    def __init__(self):
        self.inputs = {"x": ("FP32", [-1])}
        self.outputs = {"y": ("BYTES", [-1])}

    def forward(self, tensors, ctx):
        return {"y": np.array([describe(ctx)], object)}


class TensorBatches(Tensors):
    def forward(self, tensors, ctx):
        return {"y": np.array([describe(each) for each in ctx], object)}


class ConcurrentTensors(Tensors):
    async def forward(self, tensors, ctx):
        return super().forward(tensors, ctx)


class Caller(Listing, Worker):
    def __init__(self, callee):
        self.callee = callee

    async def forward(self, data, ctx):
        await self.callee(data)
        return describe(ctx)


class Relay(Caller):
    async def forward(self, data):
        return await self.callee(data)


def stage(worker, **settings):
    return Runtime(worker, timeout=STAGE_TIMEOUT, **settings)


if __name__ == "__main__":
    first = stage(First)
    plain = stage(Plain)
    concurrent = stage(Async, max_concurrency=4)
    routes = {
        "/plain": [plain],
        "/batches": [stage(Batches, max_batch_size=4)],
        "/groups": [stage(Groups, max_batch_size=4)],
        "/later": [first, plain],
        "/later-concurrent": [first, concurrent],
        "/events": [stage(Events)],
        "/generator": [stage(Generator)],
        "/async": [stage(Async)],
        "/concurrent": [concurrent],
        "/async-generator": [stage(AsyncGenerator, max_concurrency=4)],
        "/steps": [stage(Steps, max_batch_size=4)],
        "/caller": [stage(Caller, calls={"callee": plain})],
        "/callee": [stage(Relay, calls={"callee": plain})],
        "/concurrent-callee": [stage(Relay, calls={"callee": concurrent})],
    }
    server = Server()
    server.register_runtime(
        routes | {"/socket": [stage(Socket)]},
        methods=dict.fromkeys(routes, ("GET", "POST", "PUT")),
        jobs=[path for path in routes if path != "/events"],
    )
    tensors = {"protocol": "open_inference", "jobs": True, "timeout": STAGE_TIMEOUT}
    server.append_worker(Tensors, route="/v2/models/plain", **tensors)
    server.append_worker(TensorBatches, route="/v2/models/batches", max_batch_size=4, **tensors)
    server.append_worker(ConcurrentTensors, route="/v2/models/concurrent", max_concurrency=4, **tensors)
    server.run()
