"""Serves the adapters with batch keys, and with affinity if `AFFINITY` is set."""

import os
from typing import Any

from counted import HEADER, MAX_BATCH_SIZE, REPLICAS, WAIT_MS, CountedModel

from mosec import Context, Server, Worker, batch_key


class Classify(Worker):
    request_headers = (HEADER,)

    def __init__(self) -> None:
        self.model = CountedModel()

    @batch_key
    def tenant(self, _text: str, ctx: Context) -> str | None:
        return ctx.headers.get(HEADER)

    def forward(self, texts: list[str], ctx: list[Context]) -> list[Any]:  # type: ignore[override]
        if ctx[0].batch_key is None:  # asks whether the server is ready
            return texts
        return self.model.answer(ctx[0].batch_key, texts)


if __name__ == "__main__":
    affinity: dict[str, Any] = {"affinity": f"header:{HEADER}"} if "AFFINITY" in os.environ else {}
    server = Server()
    server.append_worker(
        Classify, replicas=REPLICAS, max_batch_size=MAX_BATCH_SIZE, max_wait_time=WAIT_MS, timeout=60, **affinity
    )
    server.run()
