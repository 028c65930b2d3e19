"""MiniLM, loaded in `__init__` as in examples/embedding."""

import os
import time

from mosec import Worker


class Embed(Worker):
    def __init__(self, model: str) -> None:
        from sentence_transformers import SentenceTransformer

        start = time.perf_counter()
        self.model = SentenceTransformer(model, device="cpu")
        self.load_seconds = time.perf_counter() - start

    def forward(self, text: str) -> dict[str, object]:
        start = time.perf_counter()
        vector = self.model.encode(text).tolist()
        return {"pid": os.getpid(), "vector": vector, "model_seconds": self.load_seconds + time.perf_counter() - start}
