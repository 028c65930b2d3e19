"""Workers with WebSockets. As a script, it serves all of them."""

import asyncio
import contextlib
import json
import os
import time
from pathlib import Path

from mosec import HTTPError, Runtime, Server, ValidationError, WebSocketWorker, Worker


class Sum(Worker):
    def forward(self, items):
        for hold in {Path(item["hold"]) for item in items if "hold" in item}:
            (hold / f"{os.getpid()}.entered").touch()
            while not (hold / "released").exists():
                time.sleep(0.01)
        return [{"total": item["total"] + item["n"], "batch": len(items)} for item in items]


class Total(WebSocketWorker):
    def __init__(self, add):
        self.add = add

    async def forward(self, messages):
        result = {"total": 0}
        async for message in messages:
            result = await self.add(json.loads(message) | result)
            yield result | {"pid": os.getpid(), "revision": os.environ.get("REVISION")}


class Wait(Worker):
    async def forward(self, directory):
        try:
            Path(directory, "called").touch()
            await asyncio.Future()
        finally:
            Path(directory, "cancelled").touch()


class Echo(WebSocketWorker):
    """Returns each message, unless it is a command."""

    request_headers = ("sec-websocket-protocol",)

    async def forward(self, messages, ctx):
        if "refuse" in ctx.query:
            raise HTTPError(404, "no such room")
        async for message in messages:
            match os.environ.get("COMMAND", message):
                case "return":
                    return
                case "invalid":
                    raise ValidationError("é" * 100)
                case "busy":
                    raise HTTPError(429, "later")
                case "fail":
                    raise RuntimeError("a private detail")
                case "hang":
                    await asyncio.Future()
                case "describe":
                    yield {"pid": os.getpid(), **ctx.headers}
                case _:
                    yield message


class Quiet(Echo):
    subprotocols = ("v2", "v1")
    max_silence = "500ms"


class Speaker(WebSocketWorker):
    """Yields until another task has read a message."""

    async def forward(self, messages):
        interruption = asyncio.ensure_future(anext(messages))
        while not interruption.done():
            yield "word" * 1000
        yield interruption.result()


class Waiter(WebSocketWorker):
    """Makes a call that never ends, while another task reads."""

    def __init__(self, wait):
        self.wait = wait

    async def forward(self, messages):
        directory = await anext(messages)
        with contextlib.ExitStack() as stack:
            stack.callback(Path(directory, "finally").touch)
            await asyncio.gather(anext(messages), self.wait(directory))


def create_server():
    server, add, wait = Server(), Runtime(Sum, max_batch_size=64, batching="adaptive"), Runtime(Wait, max_concurrency=4)
    server.append_worker(Echo, route="/echo")
    server.append_worker(Echo, route="/short", timeout=1)
    server.append_worker(Quiet, route="/quiet")
    server.append_worker(Speaker, route="/speak")
    server.append_worker(Total, route="/total", calls={"add": add})
    server.append_worker(Waiter, route="/wait", calls={"wait": wait})
    server.append_worker(Waiter, route="/wait-short", calls={"wait": wait}, timeout=1)
    return server


if __name__ == "__main__":
    create_server().run()
