"""Serves the APIs of OpenAI, Anthropic and Cohere with workers. Like counting_model.py, the model counts."""

import json
import math
import re
from collections.abc import Iterator
from typing import Any

from mosec import Response, Server, Worker
from mosec.mixin import ChatRequest, OpenAIChatMixin, OpenAIEmbeddingsMixin, RerankMixin, ToolCall

Json = dict[str, Any]


def count_tokens(*texts: str) -> int:
    return sum(len(re.findall(r" \d+|.", text)) for text in texts)


def generate(request: Json) -> tuple[int, list[str]]:
    """Returns the number of tokens in the last message, and the three numbers after its last word."""
    content = request["messages"][-1]["content"]
    text = content if isinstance(content, str) else content[0]["text"]
    return count_tokens(text), [f" {int(text.split()[-1]) + step}" for step in (1, 2, 3)]


def named_event(name: str, **fields: Any) -> bytes:
    return f"event: {name}\ndata: {json.dumps({'type': name, **fields})}\n\n".encode()


class OpenAIChat(OpenAIChatMixin, Worker):
    supports = ("tools",)

    def forward(self, chat: ChatRequest) -> Iterator[str | ToolCall]:
        read, words = generate({"messages": chat.messages})
        chat.fit(read, context=100)
        if chat.tools and chat.messages[-1]["role"] == "user":
            yield from (ToolCall(chat.tools[0]["function"]["name"], {"number": int(word)}) for word in words)
        else:
            yield from words


class AnthropicChat(Worker):
    resp_mime_type = "text/event-stream"

    def forward(self, request: Json) -> Iterator[Any]:
        read, words = generate(request)
        head = {"id": "1", "type": "message", "role": "assistant", "model": request["model"]}
        # The last event of a stream repeats only some of these numbers.
        usage = {"input_tokens": read - 3, "output_tokens": len(words)}
        cached = {"cache_read_input_tokens": 2, "cache_creation_input_tokens": 1}
        end = {"stop_reason": "max_tokens"}
        if not request.get("stream"):
            yield Response(
                head | end | {"content": [{"type": "text", "text": "".join(words)}], "usage": usage | cached}
            )
            return
        yield named_event(
            "message_start", message=head | {"content": [], "usage": usage | cached | {"output_tokens": 0}}
        )
        yield named_event("content_block_start", index=0, content_block={"type": "text", "text": ""})
        for word in words:
            yield named_event("content_block_delta", index=0, delta={"type": "text_delta", "text": word})
        yield named_event("content_block_stop", index=0)
        yield named_event("message_delta", delta=end, usage=usage)
        yield named_event("message_stop")


class CohereChat(Worker):
    def forward(self, request: Json) -> Iterator[Any]:
        read, words = generate(request)
        end = {"finish_reason": "MAX_TOKENS", "usage": {"tokens": {"input_tokens": read, "output_tokens": len(words)}}}
        if not request.get("stream"):
            message = {"role": "assistant", "content": [{"type": "text", "text": "".join(words)}]}
            yield Response(end | {"id": "1", "message": message})
            return
        for word in words:
            yield {"type": "content-delta", "index": 0, "delta": {"message": {"content": {"text": word}}}}
        yield {"type": "message-end", "delta": end}


class OpenAIEmbed(OpenAIEmbeddingsMixin, Worker):
    def forward(self, texts: list[str]) -> list[list[float]]:
        return [[len(text), math.nan if text == "overflow" else 0.5] for text in texts]

    def count_tokens(self, texts: list[str]) -> int:
        return count_tokens(*texts)


class CohereEmbed(Worker):
    def forward(self, request: Json) -> Json:
        meta = {"billed_units": {"input_tokens": count_tokens(*request["texts"])}}
        return {"id": "1", "embeddings": {"float": [[len(text), 0.5] for text in request["texts"]]}, "meta": meta}


class CohereRerank(RerankMixin, Worker):
    def forward(self, pair: tuple[str, str]) -> float:
        return 1 / len(pair[1])

    def count_tokens(self, pairs: list[tuple[str, str]]) -> int:
        return sum(count_tokens(*pair) for pair in pairs)


if __name__ == "__main__":
    server = Server()
    server.append_worker(OpenAIChat, route="/v1/chat/completions", models=["qwen"])
    server.append_worker(AnthropicChat, route="/v1/messages", models=["qwen"])
    server.append_worker(CohereChat, route="/v2/chat", models=["qwen"])
    server.append_worker(OpenAIEmbed, route="/v1/embeddings", models=["minilm"], max_batch_size=64)
    server.append_worker(CohereEmbed, route="/v2/embed", models=["minilm"])
    server.append_worker(CohereRerank, route="/v2/rerank", models=["reranker"])
    server.run()
