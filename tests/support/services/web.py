"""Workers of every kind that choose their responses, read the method and the query, and write log lines."""

import asyncio
import logging
import os

from mosec import Done, HTTPError, Response, Runtime, Server, SSEWorker, StepWorker, Worker, get_logger

logging.basicConfig(level=logging.INFO)
get_logger().propagate = False


def log(text):
    get_logger().info("own %s", text)
    logging.getLogger("library").info("other %s", text)


def result(data, ctx):
    """Returns what the request asks for. Without instructions, returns a description of the request."""
    if "crash" in data:
        os.abort()
    if "error" in data:
        return HTTPError(**data["error"])
    if "response" in data:
        return Response(**data["response"])
    if "page" in data:
        return Response(f"<h1>{data['page']}</h1>", content_type="text/html")
    return Response({"method": ctx.method, "data": data, "all": ctx.query.getlist("a")})


def run(data, ctx):
    if "log" in data:
        log(data["log"])
    value = result(data, ctx)
    if isinstance(value, HTTPError):
        raise value
    return value


class Single(Worker):
    def forward(self, data, ctx):
        return run(data, ctx)


class Batch(Worker):
    def forward(self, data, ctx):
        if texts := [item["log"] for item in data if "log" in item]:
            log(" ".join(sorted(texts)))
        return list(map(result, data, ctx))


class Async(Worker):
    async def forward(self, data, ctx):
        return await asyncio.to_thread(run, data, ctx)


class Generator(Worker):
    def forward(self, data, ctx):
        yield run(data, ctx)


class Steps(StepWorker):
    def start(self, data, ctx):
        return data, ctx

    def step(self, states):
        return [Done(run(*state)) for state in states]


class Events(SSEWorker):
    def forward(self, data, ctx):
        return run(data, ctx)


class Early(Worker):
    """Responds itself, unless the request asks for the next stage."""

    def forward(self, data, ctx):
        return data if "next" in data else run(data, ctx)


def full_batches(size):
    return Runtime(Batch, max_batch_size=size, max_wait_time=50_000)


if __name__ == "__main__":
    early, single, concurrent = Runtime(Early), Runtime(Single), Runtime(Async, max_concurrency=4)
    events = Runtime(Events)
    routes = {
        "/single": [single],
        "/batch": [Runtime(Batch, max_batch_size=4)],
        "/async": [Runtime(Async)],
        "/concurrent": [concurrent],
        "/generator": [Runtime(Generator)],
        "/steps": [Runtime(Steps, max_batch_size=2)],
        "/early": [early, single],
        "/early-concurrent": [early, concurrent],
        "/events": [events],
        "/early-events": [early, events],
    }
    server = Server()
    server.register_runtime(
        routes | {"/post": [single], "/three": [full_batches(3)], "/large": [full_batches(40)]},
        methods={path: ["GET", "POST", "DELETE"] for path in routes},
    )
    server.run()
