"""Each kind of worker reports the progress 0.25, waits for the file `gate` of its request, and returns its job id."""

import asyncio
import os
import sys
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from msgspec import Struct

from mosec import Context, Done, Handle, Runtime, Server, StepWorker, Worker


def is_waiting(gate: str, ctx: Context) -> bool:
    ctx.progress(0.5 if Path(f"{gate}.half").exists() else 0.25)
    if ctx.cancelled():
        Path(f"{gate}.cancelled").touch()
    return not (Path(gate).exists() or ctx.cancelled())


def work(gate: str, ctx: Context) -> dict[str, Any]:
    while is_waiting(gate, ctx):
        time.sleep(0.02)
    return {"job": ctx.job_id}


class Request(Struct):
    gate: str


class Typed(Worker):
    request_headers = ("mosec-job-id",)

    def forward(self, data: Request, ctx: Context) -> Any:
        return work(data.gate, ctx)


class Batched(Worker):
    def forward(self, data: Any, ctx: list[Context]) -> Any:
        for context in ctx:
            context.progress(0.25)
        results = [work(item["gate"], context) for item, context in zip(data, ctx, strict=True)]
        if any("crash" in item for item in data):
            os._exit(1)
        return results


class Generator(Worker):
    def forward(self, data: Any, ctx: Context) -> Iterator[Any]:
        yield work(data["gate"], ctx)


class Steps(StepWorker):
    def start(self, data: Any, ctx: Context) -> Any:
        return data["gate"], ctx

    def step(self, states: list[Any]) -> list[Any]:
        return [Done(work(*state)) for state in states]


class Async(Worker):
    async def forward(self, data: Any, ctx: Context) -> Any:
        return await asyncio.to_thread(work, data["gate"], ctx)


class Caller(Worker):
    def __init__(self, **callees: Handle) -> None:
        self.callees = callees.values()

    async def forward(self, data: Any, ctx: Context) -> Any:
        result = await asyncio.to_thread(work, data["gate"], ctx)
        for callee in self.callees:
            assert (await callee(data))["job"] == ctx.job_id
        return result


class Lists(Worker):
    """Does not report. It waits after the first of four items."""

    def split_request(self, request: Any) -> list[str]:
        return ["/", *[request["gate"]] * 3]

    def forward(self, data: str, ctx: Context) -> Any:
        while not (Path(data).exists() or ctx.cancelled()):
            time.sleep(0.02)
        return ctx.job_id

    def join_results(self, request: Any, results: list[Any]) -> Any:
        return {"job": results[-1]}


class Relay(Worker):
    def forward(self, data: Any, ctx: Context) -> Any:
        if data == "surroundings":
            return [sys.argv[1:], os.environ.get("MOSEC_JOB_STORE")]
        return data | {"job": ctx.job_id}


def add_other_kinds(server: Server, relay: Runtime) -> None:
    server.append_worker(Generator, route="/generator", jobs=True)
    server.append_worker(Steps, route="/steps", max_batch_size=2, jobs=True)
    server.append_worker(Lists, route="/lists", jobs=True)
    concurrent = server.append_worker(Async, route="/async", max_concurrency=4, jobs=True)
    server.append_route("/later", [relay, concurrent], jobs=True)
    server.append_route("/earlier", [server.append_worker(Batched, route=None, max_batch_size=2), relay], jobs=True)
    server.append_worker(Caller, route="/caller", calls={"relay": relay, "concurrent": concurrent}, jobs=True)


if __name__ == "__main__":
    server = Server()
    server.append_worker(Typed, jobs=True)
    relay = server.append_worker(Relay, route="/relay")
    if "--all" in sys.argv:
        add_other_kinds(server, relay)
    server.run()
