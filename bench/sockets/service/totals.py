"""Answers each message with the sum of the checksums of its connection."""

import os
from collections.abc import AsyncIterator
from typing import Any

from checksums import MAX_BATCH_SIZE, predict

from mosec import Handle, Runtime, Server, WebSocketWorker, Worker


class Model(Worker):
    def __init__(self, milliseconds: float) -> None:
        self.milliseconds = milliseconds

    def forward(self, batch: list[bytes]) -> list[tuple[int, int]]:
        return predict(batch, self.milliseconds)


class Totals(WebSocketWorker):
    def __init__(self, model: Handle) -> None:
        self.model = model

    async def forward(self, messages: AsyncIterator[bytes | str]) -> AsyncIterator[Any]:
        total = 0
        async for message in messages:
            checksum, batch = await self.model(message)
            total += checksum
            yield {"total": total, "batch": batch}


if __name__ == "__main__":
    args = {"milliseconds": float(os.environ["MODEL_MS"])}
    model = Runtime(Model, args=args, max_batch_size=MAX_BATCH_SIZE, batching="adaptive")
    server, connections = Server(), int(os.environ["CONNECTIONS"])
    server.append_worker(Totals, route="/batched", max_concurrency=connections, calls={"model": model})
    server.run()
