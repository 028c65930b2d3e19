"""Replicas of each kind. One fails while the file in its variable `FAULT` exists, in the way that the file names."""

import asyncio
import itertools
import os
import sys
import time
from collections.abc import Iterator
from http.server import BaseHTTPRequestHandler
from pathlib import Path
from socketserver import ThreadingUnixStreamServer
from typing import Any

from mosec import Handle, Worker

REQUESTS = itertools.count()


def fault() -> str:
    try:
        return Path(os.environ["FAULT"]).read_text()
    except FileNotFoundError:
        return ""


def raises(kind: str) -> bool:
    """With the fault `flaky`, three of ten requests fail, but never two in a row."""
    return kind == "raise" or (kind == "flaky" and next(REQUESTS) % 10 in (0, 3, 7))


def work(item: Any) -> str:
    """Returns the name of the replica's file."""
    if item == "bad":
        raise KeyError("a bad input")
    kind = fault()
    if raises(kind):
        raise RuntimeError("the device is lost")
    if kind == "crash":
        os._exit(7)
    time.sleep({"hang": 600, "slow": 0.3}.get(kind, 0))
    return Path(os.environ["FAULT"]).name


class Batches(Worker):
    def forward(self, items: Any) -> Any:
        return [work(item) for item in items]


class Timed(Worker):
    def forward(self, item: Any) -> str:
        time.sleep(0.05)
        return work(item)


class Items(Worker):
    """Fails only the first item of each batch with several."""

    def forward(self, items: Any) -> Any:
        return [RuntimeError("the device is lost") if fault() and len(items) > 1 else "done", *items[1:]]


class Stream(Worker):
    def forward(self, item: Any) -> Iterator[str]:
        yield "start"
        yield work(item)


class Concurrent(Worker):
    async def forward(self, item: Any) -> str:
        if fault() == "hang":
            await asyncio.Event().wait()
        return work(item)


class First(Worker):
    def forward(self, item: Any) -> Any:
        return item


class Caller(Worker):
    """If its own replica has a fault, it makes the callee fail."""

    def __init__(self, callee: Handle) -> None:
        self.callee = callee

    async def forward(self, item: Any) -> Any:
        return await self.callee("bad" if "FAULT" in os.environ and fault() else item)


class Engine(BaseHTTPRequestHandler):
    def do_GET(self, status: int = 200) -> None:
        self.wfile.write(b"HTTP/1.1 %d X\r\ncontent-length: 0\r\n\r\n" % status)

    def do_POST(self) -> None:
        body = self.rfile.read(int(self.headers["content-length"]))
        kind = fault()
        self.do_GET(int(kind) if kind.isdigit() else 500 if raises(kind) or b"bad" in body else 200)


if __name__ == "__main__":
    ThreadingUnixStreamServer(sys.argv[1], Engine).serve_forever()
