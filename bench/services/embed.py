"""Embeds the texts of a request with a sentence-transformers model, in groups of similar length."""

import os
from typing import Any

from sentence_transformers import SentenceTransformer

from mosec import Server, Worker

COUNTS_CHARACTERS = "COUNT_CHARACTERS" in os.environ


class Embed(Worker):
    max_batch_cost = int(os.environ.get("MAX_BATCH_COST", "512"))

    def __init__(self) -> None:
        self.model = SentenceTransformer("sentence-transformers/all-MiniLM-L6-v2")

    def split_request(self, texts: list[str]) -> list[str]:
        return texts

    def join_results(self, texts: list[str], vectors: list[Any]) -> list[Any]:
        return vectors

    def cost(self, text: str) -> int:
        if COUNTS_CHARACTERS:
            return len(text)
        return len(self.model.tokenizer.encode(text, truncation=True))

    def forward(self, texts: list[str]) -> Any:
        return self.model.encode(texts)


if __name__ == "__main__":
    server = Server()
    server.append_worker(Embed, num=int(os.environ.get("WORKERS", "1")), max_batch_size=64, timeout=600)
    server.run()
