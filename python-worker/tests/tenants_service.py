"""Workers of each kind that return their batch key, or the name of the client's API key."""

import json
import os
import signal
import time
from pathlib import Path

import msgspec

from mosec import Done, HTTPError, Runtime, Server, SSEWorker, StepWorker, WebSocketWorker, Worker, batch_key
from mosec.mixin import OpenAIEmbeddingsMixin


class Tenants(Worker):
    """An item is the name of its tenant. The tenant with the path of a file removes it, and is killed."""

    @batch_key
    def tenant(self, item):
        return item

    def forward(self, items, ctx):
        tenant = ctx[0].batch_key
        if tenant == "unknown":
            raise HTTPError(404, "no such tenant")
        if tenant == "damaged":
            raise OSError("cannot load")
        if tenant.startswith("/") and Path(tenant).exists():
            Path(tenant).unlink()
            os.kill(os.getpid(), signal.SIGKILL)  # after an exit, a request that ran alone would fail (ADR 4)
        time.sleep(600 if tenant == "slow" else 0.005)
        return [[tenant, context.key_name] for context in ctx]


class Request(msgspec.Struct, array_like=True):
    tenant: str


class Typed(Tenants):
    def tenant(self, item):
        return item.tenant

    async def forward(self, items: list[Request], ctx):
        return super().forward(items, ctx)


class Events(Tenants, SSEWorker):
    def forward(self, items, ctx):
        for index, result in enumerate(super().forward(items, ctx)):
            self.send_stream_event(json.dumps(result), index)
        return items


class Embed(OpenAIEmbeddingsMixin, Tenants):
    def forward(self, texts, ctx):
        return [[float(ctx[0].batch_key)]] * len(texts)


class First(Worker):
    def forward(self, item):
        return item


class Generator(Worker):
    def forward(self, item, ctx):
        yield [item, ctx.key_name]


class Steps(StepWorker):
    def start(self, item, ctx):
        return [item, ctx.key_name]

    def step(self, states):
        return [Done(state) for state in states]


class Caller(Worker):
    def __init__(self, callee):
        self.callee = callee

    async def forward(self, item):
        return await self.callee(item)


class Socket(WebSocketWorker):
    def __init__(self, callee):
        self.callee = callee

    async def forward(self, messages, ctx):
        yield await self.callee(str(ctx.key_name))


if __name__ == "__main__":
    tenants, first, generator = Runtime(Tenants, replicas=2, max_batch_size=8), Runtime(First), Runtime(Generator)
    caller = Runtime(Caller, calls={"callee": Runtime(Caller, calls={"callee": tenants})})
    routes = {
        "/inference": [tenants],
        "/later": [first, tenants],
        "/caller": [caller],
        "/generator": [generator],
        "/steps": [first, Runtime(Steps, max_batch_size=8)],
        "/events": [Runtime(Events, max_batch_size=8)],
        "/typed": [Runtime(Typed, max_batch_size=8)],
        "/v1/embeddings": [Runtime(Embed, max_batch_size=8)],
        "/socket": [Runtime(Socket, calls={"callee": tenants})],
    }
    public = {f"/public{path}": routes[path] for path in ("/inference", "/caller", "/generator", "/socket")}
    server = Server()
    server.register_runtime(routes | public, public=list(public), jobs=["/inference", "/caller"])
    server.run()
