"""Workers that call each other. An item is a dictionary, and each callee adds 1 to its number `n`."""

import asyncio
import os
import time
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

from mosec import CallError, Handle, Worker

REVISION = os.environ.get("REVISION")


async def hold(directory: str | None) -> None:
    """Waits until the test releases the request. See `Hold` in ../support.py."""
    if directory:
        Path(directory, f"{os.getpid()}.{time.monotonic_ns()}.entered").touch()
        try:
            while not Path(directory, "released").exists():
                await asyncio.sleep(0.02)
        except asyncio.CancelledError:
            Path(directory, "cancelled").touch()
            raise


class Add(Worker):
    """A callee with batches."""

    def __init__(self, hold_start: str | None = None) -> None:
        while hold_start and os.path.exists(f"{hold_start}/slow"):
            time.sleep(0.02)

    async def forward(self, data: Any, ctx: Any) -> Any:
        if isinstance(data, dict):
            return (await self.forward([data], [ctx]))[0]
        for item in data:
            await hold(item.get("hold"))
            await asyncio.sleep(item.get("seconds", 0))
        return [
            {"n": item["n"] + 1, "revision": REVISION, "batch": len(data), "id": each.request_id}
            for item, each in zip(data, ctx, strict=True)
        ]


class Parts(Worker):
    """A callee with connections."""

    async def forward(self, data: Any) -> AsyncIterator[Any]:
        await hold(data.get("hold"))
        yield {"n": data["n"] + 1, "revision": REVISION}
        await hold(data.get("hold_stream"))


class Caller(Worker):
    """Runs the method that `do` names. `to` selects its callee, and the default is the first one by name."""

    def __init__(self, **handles: Handle) -> None:
        self.handles = handles

    async def forward(self, data: Any) -> Any:
        handle = self.handles[data.pop("to", min(self.handles))]
        return await getattr(self, data.pop("do", "once"))(handle, data)

    async def once(self, handle: Handle, item: Any) -> Any:
        result = await (handle(item, path=item["path"]) if "path" in item else handle(item))
        result = result[0] if isinstance(result, list) else result
        assert result["revision"] == REVISION
        return result | {"caller": os.getpid()}

    async def loop(self, handle: Handle, item: Any) -> Any:
        pause = item.pop("pause", None)
        for _ in range(item["rounds"]):
            item |= await self.once(handle, item)
            await hold(pause)
        return item

    async def fallback(self, handle: Handle, item: Any) -> Any:
        try:
            return await asyncio.wait_for(handle(item), 0.5)
        except (CallError, TimeoutError):
            return "fallback"

    async def each_callee(self, _handle: Handle, item: Any) -> Any:
        return await asyncio.gather(*(self.once(handle, item) for handle in self.handles.values()))

    async def fan_out(self, handle: Handle, item: Any) -> Any:
        return await asyncio.gather(*(handle(item | {"n": n}) for n in range(item["count"])))

    async def stream(self, handle: Handle, item: Any) -> Any:
        parts = []
        try:
            async for part in handle.stream(item, path=item["path"]) if "path" in item else handle.stream(item):
                parts.append(part["n"])
                Path(item["hold_stream"], "received").touch()
        except CallError as error:
            if "uncaught" in item:
                raise
            return {"parts": parts, "status": error.status}
        return {"parts": parts}
