"""Replicas of each kind. A line says how it fails, and all fail while the file in the variable `BROKEN` exists."""

import json
import os
import signal
import sys
import time
from collections.abc import AsyncIterator, Iterator, Sequence
from http.server import BaseHTTPRequestHandler
from pathlib import Path
from socketserver import ThreadingUnixStreamServer
from typing import Any

from mosec import CallError, Done, Handle, Response, StepWorker, ValidationError, Worker


def work(line: dict[str, Any]) -> Any:
    # A typo spares the first line, as if the update came in the middle of the file.
    names = ("BROKEN", "TYPO") if line.get("n") else ("BROKEN",)
    faults = [file for name in names if name in os.environ and (file := Path(os.environ[name])).exists()]
    if "runs" in line:
        with Path(line["runs"]).open("a") as runs:
            runs.write("b" if faults else "x")
    if faults:
        with faults[0].with_suffix(".hits").open("a") as hits:
            hits.write("x")
        raise OSError("No space left on device")
    match line.get("bad"):
        case "invalid":
            raise ValidationError("as requested")
        case "raise":
            raise KeyError("as requested")
        case "crash":
            os._exit(7)
        case "device":
            raise RuntimeError("CUDA error: device-side assert triggered")
        case "hang":
            # As in native code, the timeout cannot interrupt this.
            signal.signal(signal.SIGALRM, signal.SIG_IGN)
            time.sleep(600)
    return line["n"]


class Batches(Worker):
    def forward(self, lines: Any) -> Any:
        return [work(line) for line in lines]


class Yields(Worker):
    def forward(self, line: Any) -> Iterator[Any]:
        yield "start"
        yield work(line)


class Steps(StepWorker):
    def start(self, data: Any, ctx: Any = None) -> Any:
        return data

    def step(self, states: Sequence[Any]) -> Any:
        time.sleep(0.01)  # lets other lines join the next step
        return [Done(work(line)) for line in states]


class StreamingSteps(Steps):
    def step(self, states: Sequence[Any]) -> Any:
        time.sleep(0.01)
        for line in states:
            line["steps"] = line.get("steps", 0) + 1
        return [Done(work(line)) if line["steps"] == 4 else "part" for line in states]


class First(Worker):
    def forward(self, line: Any) -> Any:
        return line


class Caller(Worker):
    def __init__(self, callee: Handle) -> None:
        self.callee = callee

    async def forward(self, line: Any) -> Any:
        return await self.callee(line)


class Relay(Caller):
    async def forward(self, line: Any) -> AsyncIterator[Any]:
        try:
            async for part in self.callee.stream(line):
                yield part
        except CallError as error:
            raise RuntimeError("an error of the caller") from error


class EngineCaller(Caller):
    async def forward(self, line: Any) -> Any:
        try:
            return json.loads(await self.callee(line, path="/inference"))
        except CallError:
            return Response("an error of the caller", 500)


class Counted(Worker):
    """Records the start and the end of each run."""

    def forward(self, line: Any) -> Any:
        with Path(os.environ["RUNS"]).open("ab", buffering=0) as runs:
            runs.write(b"+")
            time.sleep(0.02)
            runs.write(b"-")
        return work(line)


class Engine(BaseHTTPRequestHandler):
    """Its first good request gets 429. After an error of its device, it responds to everything with 500."""

    is_dead = False
    is_busy = True

    def do_GET(self, status: int = 200) -> None:
        self.wfile.write(b"HTTP/1.1 %d X\r\ncontent-length: 2\r\n\r\n{}" % (500 if Engine.is_dead else status))

    def do_POST(self) -> None:
        try:
            work(json.loads(self.rfile.read(int(self.headers["content-length"]))))
        except Exception as error:
            Engine.is_dead |= isinstance(error, RuntimeError)
            self.do_GET(500)
        else:
            was_busy, Engine.is_busy = Engine.is_busy, False
            self.do_GET(429 if was_busy else 200)


if __name__ == "__main__":
    ThreadingUnixStreamServer(sys.argv[1], Engine).serve_forever()
