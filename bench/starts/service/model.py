"""MiniLM, loaded in `__init__` as in examples/embedding."""

import os

from mosec import Worker


class Embed(Worker):
    def __init__(self, model: str) -> None:
        from sentence_transformers import SentenceTransformer

        self.model = SentenceTransformer(model, device="cpu")

    def forward(self, text: str) -> dict[str, object]:
        return {"pid": os.getpid(), "vector": self.model.encode(text).tolist()}
