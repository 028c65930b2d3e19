"""The service of totals.py in FastAPI: with a batcher at `/batched`, and without one at `/plain`."""

import asyncio
import contextlib
import os
from collections.abc import AsyncIterator
from concurrent.futures import ThreadPoolExecutor

from checksums import MAX_BATCH_SIZE, predict
from fastapi import FastAPI, WebSocket

MODEL_MS = float(os.environ["MODEL_MS"])
Result = tuple[int, int]

thread = ThreadPoolExecutor(1)
# Has at most one item of each connection.
queue: asyncio.Queue[tuple[bytes, asyncio.Future[Result]]] = asyncio.Queue()


async def run_model(batch: list[bytes]) -> list[Result]:
    if not MODEL_MS:
        return predict(batch, 0)  # a thread would only add time
    return await asyncio.get_running_loop().run_in_executor(thread, predict, batch, MODEL_MS)


async def run_batches() -> None:
    while True:
        batch = [await queue.get()]
        batch += [queue.get_nowait() for _ in range(min(queue.qsize(), MAX_BATCH_SIZE - 1))]
        for (_, future), result in zip(batch, await run_model([item for item, _ in batch]), strict=True):
            if not future.done():
                future.set_result(result)


@contextlib.asynccontextmanager
async def lifespan(app: FastAPI) -> AsyncIterator[None]:
    task = asyncio.create_task(run_batches())
    yield
    task.cancel()


app = FastAPI(lifespan=lifespan)


@app.websocket("/{mode}")
async def totals(socket: WebSocket, mode: str) -> None:
    await socket.accept()
    total = 0
    async for message in socket.iter_bytes():
        if mode == "batched":
            queue.put_nowait((message, future := asyncio.get_running_loop().create_future()))
            checksum, batch = await future
        else:
            [(checksum, batch)] = await run_model([message])
        total += checksum
        await socket.send_json({"total": total, "batch": batch})
