"""Serves two engines and three workers at one base URL."""

import shlex
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from mosec import Server, Worker
from mosec.mixin import OpenAIEmbeddingsMixin


class Embed(OpenAIEmbeddingsMixin, Worker):
    def __init__(self, size: int) -> None:
        self.size = size

    def count_tokens(self, texts: list[str]) -> int:
        return sum(map(len, texts))

    def forward(self, text: str) -> list[float]:
        return [len(text)] * self.size


class Repeat(Worker):
    def forward(self, request: dict[str, Any]) -> Iterator[dict[str, Any]]:
        """Yields the words of the last message, with running totals."""
        for count, word in enumerate(request["messages"][-1]["content"].split(), 1):
            usage = {"prompt_tokens": 2, "completion_tokens": count}
            yield {"model": "repeat", "choices": [{"delta": {"content": word}}], "usage": usage}


if __name__ == "__main__":
    directory = shlex.quote(str(Path(__file__).parent))
    command = f"uvicorn named_engine:app --app-dir {directory} --uds {{socket}} --log-level warning"
    server = Server()
    server.append_engine(
        command, models=["Org/one:8b", 'é"\\'], env={"NAME": "one"}, affinity="prompt", include_usage=True
    )
    server.append_engine(command, models="two", env={"NAME": "two"})
    server.append_worker(Embed, route="/v1/embeddings", models=["small"], args={"size": 1}, public=True)
    server.append_worker(Embed, route="/v1/embeddings", models=["large"], args={"size": 2})
    server.append_worker(Repeat, route="/v1/chat/completions", models=["repeat"])
    server.run()
