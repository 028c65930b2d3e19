"""Service of the tests for generators and steps. `STAGES` maps class names to arguments of `append_worker`, as JSON.

Workers report events in the log. A test lets them continue by creating a file in the directory `GATES`.
"""

import asyncio
import contextlib
import ctypes
import functools
import gc
import itertools
import json
import os
import signal
import subprocess
import time
from http.client import HTTPConnection
from pathlib import Path
from types import SimpleNamespace

from mosec import Done, Response, Server, StepWorker, ValidationError, Worker, get_logger

BLOCK = "x" * 65536
log = get_logger().info


def is_open(gate):
    return Path(os.environ["GATES"], gate).exists()


async def wait_for(gate):
    while not is_open(gate):
        await asyncio.sleep(0.01)


def to_part(value):
    """Returns the part that a JSON value of a request describes."""
    match value:
        case {"bytes": text}:
            return text.encode()
        case {"response": arguments}:
            return Response(**arguments)
        case {"raise": text}:
            raise ValidationError(text)
    return value


def hang(holds_interpreter_lock):
    """Locks a mutex twice. Signals do not interrupt this."""
    libc = (ctypes.PyDLL if holds_interpreter_lock else ctypes.CDLL)(None)
    mutex = ctypes.create_string_buffer(64)
    libc.pthread_mutex_init(mutex, None)
    libc.pthread_mutex_lock(mutex)
    libc.pthread_mutex_lock(mutex)


def select_case(forward):
    """Replaces `forward` with the method that `case` of the request names."""

    @functools.wraps(forward)
    def wrapper(self, data, ctx):
        return getattr(self, data.pop("case"))(ctx, **data) if "case" in data else forward(self, data, ctx)

    return wrapper


class Async(Worker):
    def __init__(self):
        self.loop = asyncio.get_running_loop()
        self.barrier = asyncio.Barrier(64)
        self.produced = {}

    @select_case
    async def forward(self, data, ctx):
        for value in data["parts"]:
            await asyncio.sleep(data.get("pause", 0))
            yield to_part(value)

    async def status(self, ctx):
        gc.collect()
        yield {
            "pid": os.getpid(),
            "tasks": len(asyncio.all_tasks(self.loop)),
            "objects": len(gc.get_objects()),
            "produced": self.produced,
            "remaining": ctx.remaining(),
        }

    async def count_together(self, ctx, name):
        for number in range(50):
            await self.barrier.wait()
            yield f"{name} {number}"

    async def count_until(self, ctx, name):
        for number in itertools.count():
            yield number
            if is_open(name):
                return
            for _ in range(5):
                await asyncio.sleep(0.02)

    async def flood(self, ctx, name, blocks=10**9, stream=True):
        try:
            for number in range(blocks):
                self.produced[name] = number
                yield BLOCK
        except BaseException as error:
            log(f"{name}: {type(error).__name__}")
            raise

    async def spin(self, ctx, name):
        try:
            yield 0
            while True:
                yield None
        except asyncio.CancelledError:
            log(f"{name}: cancelled {ctx.cancelled()}")
            raise

    async def wait(self, ctx, name):
        try:
            log(f"{name}: started")
            yield 0
            await wait_for(name)
        except asyncio.CancelledError:
            log(f"{name}: cancelled {ctx.cancelled()}")
            raise

    async def wait_quietly(self, ctx):
        memory = BLOCK.upper()
        yield len(memory)
        await asyncio.Event().wait()

    async def swallow(self, ctx, name):
        try:
            yield 0
        finally:
            while not is_open(name):
                with contextlib.suppress(asyncio.CancelledError):
                    await wait_for(name)  # stuck
            log(f"{name}: ended")

    async def swallow_and_yield(self, ctx, name):
        try:
            while True:
                with contextlib.suppress(asyncio.CancelledError):
                    yield 0
                    await wait_for(name)
        finally:
            log(f"{name}: ended")

    async def yield_in_finally(self, ctx, name):
        try:
            yield 0
            await wait_for(name)
        finally:
            try:
                yield "last"
            finally:
                log(f"{name}: ended")

    async def clean_up(self, ctx, name, part):
        try:
            yield to_part(part)
            await asyncio.Event().wait()
        finally:
            log(f"{name}: cleans up")
            await wait_for(name)
            log(f"{name}: ended")

    async def nested(self, ctx, name, port):
        async def engine_stream():
            with contextlib.closing(HTTPConnection("127.0.0.1", port)) as connection:
                connection.request("GET", f"/v1/hold/{name}")
                await asyncio.to_thread(connection.getresponse)
                while True:
                    yield BLOCK

        async for part in engine_stream():
            yield part

    async def block(self, ctx, seconds):
        time.sleep(seconds)
        yield 0

    async def block_repeatedly(self, ctx):
        yield 0
        while True:
            time.sleep(0.5)
            for _ in range(10):
                await asyncio.sleep(0)

    async def hang(self, ctx, holds_lock):
        yield 0
        hang(holds_lock)


class Lines(Async):
    resp_mime_type = "application/x-ndjson; charset=utf-8"


class Sync(Worker):
    @select_case
    def forward(self, data, ctx):
        for value in data["parts"]:
            time.sleep(data.get("pause", 0))
            yield to_part(value)

    def status(self, ctx):
        yield {"pid": os.getpid()}

    def hold_alarm(self, ctx):
        signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGALRM])
        try:
            while signal.SIGALRM not in signal.sigpending():
                time.sleep(0.01)
            signal.sigwait([signal.SIGALRM])
        finally:
            signal.pthread_sigmask(signal.SIG_UNBLOCK, [signal.SIGALRM])
        yield {"alarm": True}

    def flood(self, ctx, name, blocks=10**9):
        try:
            yield from itertools.repeat(BLOCK, blocks)
        except BaseException as error:
            log(f"{name}: {type(error).__name__}")
            raise

    def wait(self, ctx, name):
        try:
            log(f"{name}: started")
            yield 0
            while not ctx.cancelled():
                time.sleep(0.01)
            yield 1
        except GeneratorExit:
            log(f"{name}: cancelled {ctx.cancelled()}")
            raise

    def hang(self, ctx, holds_lock):
        yield 0
        hang(holds_lock)


class Raw(Sync):
    resp_mime_type = "audio/pcm"


class Typed(Worker):
    resp_mime_type = "text/event-stream; charset=utf-8"

    def deserialize(self, data):
        assert isinstance(data, bytearray)
        return SimpleNamespace(**json.loads(data))

    def forward(self, data):
        yield from map(to_part, data.parts)


class Plain(Worker):
    async def forward(self, data):
        await asyncio.sleep(data.get("pause", 0))
        return to_part(data["result"])


class Batches(Worker):
    def forward(self, data):
        return Response() if data == "response" else (word.upper() for word in data)

    def serialize(self, data):
        return " ".join(data).encode()


class Steps(StepWorker):
    """A request runs for `steps` steps, or until its gate opens. Its parts are a counter and the names of the batch."""

    multi_examples = [{"name": f"example {number}", "steps": 1, "logs": True} for number in range(10)]

    def __init__(self):
        self.counts = {}

    def can_start(self, data):
        self.misbehave("can_start", data)
        if data.get("alone"):
            log(f"{data['name']}: rejected")
        return not data.get("alone")

    def start(self, data, ctx):
        self.misbehave("start", data)
        self.counts[data["name"]] = 0
        log(f"{data['name']}: started")
        return data

    def step(self, states):
        names = [state["name"] for state in states]
        if not any(state.get("case") == "flood" for state in states):
            time.sleep(0.005)
        if states[0].get("logs"):
            log(f"batch of {len(states)}")
        for state in states:
            self.misbehave("step", state)
            if "results" in state:
                return state["results"]
        return [self.next_part(state, names) for state in states]

    def next_part(self, state, names):
        name = state["name"]
        number = self.counts[name]
        self.counts[name] += 1
        match state.get("case"):
            case "status":
                return Done({"pid": os.getpid(), "produced": self.counts, "cpu": time.process_time()})
            case "flood":
                return BLOCK if number < state.get("blocks", 10**9) else Done()
            case "child":
                return Done(subprocess.Popen(["sleep", "1000"]).pid)
            case "fail" if number == 3:
                return ValidationError("result")
            case "invalid" if number == 3:
                return object()
        return Done([number, names]) if number + 1 == state.get("steps") or is_open(name) else [number, names]

    def end(self, state):
        log(f"{state['name']}: ended")
        del self.counts[state["name"]]
        self.misbehave("end", state)

    def misbehave(self, method, data):
        if data.get("raises") == method:
            raise ValidationError(method)
        if data.get("sleeps") == method:
            time.sleep(1000)


if __name__ == "__main__":
    server = Server()
    for name, arguments in json.loads(os.environ["STAGES"]).items():
        if name == "Engine":
            server.append_engine(f"python {Path(__file__).with_name('http_engine.py')} --socket {{socket}}")
        else:
            server.append_worker(globals()[name], route=f"/{name}", **arguments)
    server.run()
