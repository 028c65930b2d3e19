"""Serves the worker that the variable WORKER names, with the default settings for jobs."""

import os
import site
import time
from typing import Any

from mosec import Server, Worker


class Echo(Worker):
    def forward(self, data: Any) -> Any:
        return data


class Sleep(Worker):
    def forward(self, seconds: Any) -> Any:
        time.sleep(seconds)
        return seconds


class Embed(Worker):
    def __init__(self) -> None:
        site.addsitedir(os.environ["MODEL_PACKAGES"])
        from sentence_transformers import SentenceTransformer

        self.model = SentenceTransformer("sentence-transformers/all-MiniLM-L6-v2")

    def forward(self, texts: list[str]) -> list[Any]:
        start = time.perf_counter()
        vectors = self.model.encode(texts).tolist()
        seconds = time.perf_counter() - start
        return [{"vector": vector, "batch_seconds": seconds, "batch_size": len(texts)} for vector in vectors]


if __name__ == "__main__":
    server = Server()
    workers: dict[str, type[Worker]] = {"echo": Echo, "sleep": Sleep, "embed": Embed}
    server.append_worker(workers[os.environ["WORKER"]], max_batch_size=int(os.environ["BATCH_SIZE"]), jobs=True)
    server.run()
