"""A worker of each kind, with spans of OpenTelemetry's SDK. As a script, it serves only a caller and its callees."""

import asyncio
import sys
from pathlib import Path

from opentelemetry import trace
from opentelemetry.exporter.otlp.proto.http.trace_exporter import OTLPSpanExporter
from opentelemetry.sdk.trace import TracerProvider
from opentelemetry.sdk.trace.export import BatchSpanProcessor

from mosec import Done, Runtime, Server, SSEWorker, StepWorker, Worker

provider = TracerProvider()
provider.add_span_processor(BatchSpanProcessor(OTLPSpanExporter()))
trace.set_tracer_provider(provider)
span = trace.get_tracer("service").start_as_current_span


def mark(name):
    with span(name):
        return name


class Plain(Worker):
    request_headers = ("traceparent",)

    def forward(self, data, ctx):
        mark("in plain")
        if data == "fail":
            raise RuntimeError("private text")
        return {"header": ctx.headers.get("traceparent"), "context": ctx.traceparent}


class Pairs(Worker):
    async def forward(self, data):
        mark("in pairs")
        return data


class Lists(Worker):
    def split_request(self, data):
        return data

    def join_results(self, request, results):
        return results

    def forward(self, data):
        mark(f"in group {data}")
        return data


class Generator(Worker):
    def forward(self, data):
        with span("outer"):
            yield mark("first")
            yield mark("second")
        yield mark("last")


class Steps(StepWorker):
    def start(self, data):
        return mark("in start")

    def step(self, states):
        return [Done(mark("in step")) for _ in states]


class Events(SSEWorker):
    def forward(self, data):
        self.send_stream_event(mark("in events"))
        return data


class Caller(Worker):
    def __init__(self, plain, engine):
        self.plain, self.engine = plain, engine

    async def forward(self, data, ctx):
        with span("retrieve"):
            plain, _ = await asyncio.gather(self.plain(data), asyncio.to_thread(mark, "in thread"))
        return {"plain": plain, "engine": await self.engine(data, path="/v1/completions"), "context": ctx.traceparent}


if __name__ == "__main__":
    server = Server()
    command = f"{sys.executable} {Path(__file__).with_name('engine.py')} {{port}}"
    calls = {"plain": Runtime(Plain, name="plain"), "engine": server.append_engine(command, name="engine", route=None)}
    server.append_worker(Caller, name="caller", calls=calls, route="/caller")
    server.run()
