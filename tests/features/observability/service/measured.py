"""Workers that do what their requests say, and write down what they really did."""

import asyncio
import contextlib
import ctypes
import json
import os
import signal
import time
from collections.abc import AsyncIterator, Iterator
from pathlib import Path
from typing import Any

from mosec import ValidationError, Worker

Request = dict[str, Any]


class Recorded(Worker):
    def __init__(self, log: str, stage: str, mebibytes: int = 0) -> None:
        self.log, self.name = Path(log), stage
        self.weights = b"x" * (mebibytes << 20)

    @contextlib.contextmanager
    def recording(self, *requests: Request, name: str = "") -> Iterator[None]:
        start = time.time()
        try:
            yield
        finally:
            ids = [request["id"] for request in requests]
            work = {"stage": name or self.name, "pid": os.getpid(), "start": start, "end": time.time(), "ids": ids}
            with self.log.open("a") as file:
                file.write(json.dumps(work) + "\n")


class Sleep(Recorded):
    def forward(self, request: Request) -> Request:
        with self.recording(request):
            time.sleep(request["seconds"])
            if request.get("status") == 422:
                raise ValidationError("the request asks for this error")
            if request.get("status") == 500:
                raise RuntimeError("the request asks for this error")
            return request


class Concurrent(Recorded):
    async def forward(self, request: Request) -> Request:
        with self.recording(request):
            await asyncio.sleep(request["seconds"])
            return request


class Broken(Recorded):
    def forward(self, request: Request) -> Request:
        raise RuntimeError("this revision fails each request")


class Compute(Recorded):
    def forward(self, request: Request) -> Request:
        with self.recording(request):
            end = time.process_time() + 0.02
            while time.process_time() < end:
                pass
            return request


class Batches(Recorded):
    def forward(self, batch: list[Request]) -> list[Request]:
        with self.recording(*batch):
            time.sleep(batch[0]["seconds"])
            return batch


class Chat(Recorded):
    def __init__(self, log: str, stage: str, guard: Any) -> None:
        super().__init__(log, stage)
        self.guard = guard

    async def forward(self, request: Request) -> AsyncIterator[Request]:
        with self.recording(request):
            # The stream continues if its call fails.
            with contextlib.suppress(Exception), self.recording(request, name="call"):
                await self.guard(request)
            for _ in range(5):
                yield {"choices": [{"delta": {"content": "word"}}]}
                await asyncio.sleep(1.2)
            if "stream_options" in request:
                details = {"prompt_tokens_details": {"cached_tokens": 30}}
                yield {"choices": [], "usage": {"prompt_tokens": 40, "completion_tokens": 5, **details}}


class Held(Recorded):
    """Announces each batch in the file `began`, and ends it when `may-end` exists. Crashes once if `crash` exists."""

    def forward(self, batch: list[Request]) -> list[int]:
        with self.log.with_name("began").open("a") as file:
            file.write(f"{os.getpid()} {len(batch)}\n")
        if (crash := self.log.with_name("crash")).exists():
            crash.unlink()
            os._exit(1)
        while not self.log.with_name("may-end").exists():
            time.sleep(0.05)
        return [request["id"] for request in batch]


class SlowStart(Recorded):
    """Starts when the file `may-start` exists, and responds with the time of a request's start when `may-end` does."""

    def __init__(self, log: str, stage: str) -> None:
        super().__init__(log, stage)
        while not self.log.with_name("may-start").exists():
            time.sleep(0.05)

    async def forward(self, request: Request) -> float:
        began = time.time()
        while not self.log.with_name("may-end").exists():
            await asyncio.sleep(0.05)
        return began


class Fragile(Worker):
    """Fails while the file in the variable FAILS exists, and hangs once if the file in HANGS does."""

    def forward(self, request: Request) -> Request:
        if os.path.exists(os.environ.get("FAILS", "")):
            raise RuntimeError("the device is lost")
        if os.path.exists(hangs := os.environ.get("HANGS", "")):
            os.remove(hangs)
            # Native code that holds the GIL cannot be interrupted.
            signal.pthread_sigmask(signal.SIG_BLOCK, signal.valid_signals())
            ctypes.PyDLL(None).sleep(600)
        time.sleep(request["seconds"])
        return request


class CannotStart(Fragile):
    def __init__(self) -> None:
        raise RuntimeError("the weights are missing")
