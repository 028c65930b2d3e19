"""A callee of each kind with one slot, and a caller that runs the expression of a test."""

import ast
import asyncio
import inspect
import itertools
import sys
import time
from pathlib import Path

import msgspec

from mosec import CallError, Done, HTTPError, Response, Runtime, Server, StepWorker, ValidationError, Worker, get_logger
from mosec.mixin import MsgpackMixin, OpenAIEmbeddingsMixin


def answer(item, ctx=None):
    match item:
        case "invalid":
            return ValidationError("no")
        case "missing":
            return HTTPError(404, {"detail": "no"}, {"x-own": "1"})
        case "bug":
            return KeyError("private")
        case "response":
            return Response("made", 201, {"x-own": ["1", "2"]})
        case ["hold", path]:
            while Path(path).exists():
                time.sleep(0.01)
        case "context":
            get_logger().warning("in a callee")
            return ctx.request_id, dict(ctx.headers)
    return item


class Batch(MsgpackMixin, Worker):
    request_headers = ("traceparent", "authorization")

    def forward(self, data, ctx):
        return [len(data) if item == "size" else answer(item, each) for item, each in zip(data, ctx, strict=True)]


class Point(msgspec.Struct):
    x: int


class Typed(Worker):
    def forward(self, data: list[Point]):
        return [Point(point.x + 1) for point in data]


class Embed(OpenAIEmbeddingsMixin, Worker):
    def forward(self, data):
        return [[len(text)] for text in data]


class Parts(Worker):
    example = ("a", "b")

    def forward(self, data):
        if data == "returned":
            return data
        yield from itertools.count() if data == "endless" else map(answer, data)


class Steps(StepWorker):
    def start(self, data):
        return itertools.count() if data == "endless" else map(answer, data)

    def step(self, states):
        return [next(state, Done()) for state in states]


class Nested(Worker):
    request_headers = Batch.request_headers

    def __init__(self, batch, engine):
        self.batch, self.engine = batch, engine

    async def forward(self, data):
        if isinstance(data, Path):
            return await self.engine({}, path=f"/silent/{data}")
        return await self.batch(data)


async def collect(parts, count=None):
    """Returns the first `count` parts. An error counts as one."""
    found = []
    try:
        async for part in parts:
            found.append(part)
            if len(found) == count:
                break
    except CallError as error:
        found.append((error.stage, error.status, error.detail))
    return found


async def in_group(*calls):
    async with asyncio.TaskGroup() as group:
        for call in calls:
            group.create_task(call)


async def start_all(calls):
    tasks = list(map(asyncio.create_task, calls))
    await asyncio.sleep(0)
    return tasks


class Evaluate(Worker):
    example = "[await nested(1), await parts('ab'), await steps('ab'), await engine({}, path='/echo')]"

    def __init__(self, **handles):
        self.names = globals() | handles | {"loop": asyncio.get_running_loop()}
        try:
            handles["batch"](1)
        except RuntimeError as error:
            self.names["error_in_init"] = str(error)

    async def forward(self, data):
        code = compile(data, "<test>", "eval", ast.PyCF_ALLOW_TOP_LEVEL_AWAIT)
        result = eval(code, self.names)
        return await result if code.co_flags & inspect.CO_COROUTINE else result


class Relay(Worker):
    def __init__(self, parts):
        self.parts = parts

    async def forward(self, data):
        async for part in self.parts.stream(data):
            yield part


if __name__ == "__main__":
    server = Server()
    command = f"{sys.executable} {Path(__file__).with_name('http_engine.py')} --socket {{socket}}"
    engine = server.append_engine(command, name="engine", route=None)
    batch = server.append_worker(Batch, name="batch", route="/batch", max_batch_size=64, batching="adaptive")
    parts = server.append_worker(Parts, name="parts", route="/parts")
    others = [
        Runtime(Typed, name="typed", max_batch_size=2),
        Runtime(Embed, name="embed", max_batch_size=2),
        server.append_worker(Steps, name="steps", route=None),
        Runtime(Nested, name="nested", max_concurrency=1, calls={"batch": batch, "engine": engine}),
    ]
    server.append_worker(Evaluate, calls={stage.name: stage for stage in (engine, batch, parts, *others)})
    server.append_worker(Relay, calls={"parts": parts}, route="/relay")
    server.run()
