"""Simulates an inference engine with a prefix cache. It runs no model, and sleeps instead.

As in vLLM, the cache has blocks of 16 tokens, and evicts the least recently used ones from the end of a prompt. Four
bytes are one token. Prompts are processed one at a time, and answers at the same time.
"""

import argparse
import asyncio
import json
import random
from collections import OrderedDict

from aiohttp import web

MODEL = "model"
TOKEN_BYTES = 4
BLOCK_BYTES = 16 * TOKEN_BYTES
PROMPT_TOKENS_PER_SECOND = 20_000
ANSWER_SECONDS = 0.15


class Cache:
    def __init__(self, tokens: int) -> None:
        self._max_blocks = tokens * TOKEN_BYTES // BLOCK_BYTES
        self._blocks: OrderedDict[int, None] = OrderedDict()

    def add(self, text: str) -> int:
        """Stores a text, and returns the number of tokens at its start that were already there."""
        hashes = [0]
        for end in range(BLOCK_BYTES, len(text) + 1, BLOCK_BYTES):
            hashes.append(hash((hashes[-1], text[end - BLOCK_BYTES : end])))
        del hashes[0]
        found = next((index for index, block in enumerate(hashes) if block not in self._blocks), len(hashes))
        for block in reversed(hashes):
            self._blocks[block] = None
            self._blocks.move_to_end(block)
        while len(self._blocks) > self._max_blocks:
            self._blocks.popitem(last=False)
        return found * BLOCK_BYTES // TOKEN_BYTES


class Engine:
    def __init__(self, cache_tokens: int) -> None:
        self._cache = Cache(cache_tokens)
        self._processing = asyncio.Lock()

    async def chat(self, request: web.Request) -> web.StreamResponse:
        body = await request.json()
        prompt = "".join(message["content"] for message in body["messages"])
        tokens = len(prompt) // TOKEN_BYTES
        answer = random.randbytes(body["max_tokens"] * TOKEN_BYTES // 2).hex()
        async with self._processing:
            cached = self._cache.add(prompt + answer)
            await asyncio.sleep((tokens - cached) / PROMPT_TOKENS_PER_SECOND)
        response = web.StreamResponse(headers={"content-type": "text/event-stream"})
        await response.prepare(request)
        await response.write(event({"choices": [{"index": 0, "delta": {"content": answer}}]}))
        await asyncio.sleep(ANSWER_SECONDS)
        usage = {"prompt_tokens": tokens, "prompt_tokens_details": {"cached_tokens": cached}}
        await response.write_eof(event({"choices": [], "usage": usage}) + b"data: [DONE]\n\n")
        return response


def event(value: object) -> bytes:
    return f"data: {json.dumps(value)}\n\n".encode()


async def list_models(_request: web.Request) -> web.Response:
    """Also serves as the health check. `smg` recognizes the kind of an engine by the owner of its models."""
    return web.json_response({"object": "list", "data": [{"id": MODEL, "object": "model", "owned_by": "vllm"}]})


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("cache_tokens", type=int)
    parser.add_argument("port", type=int)
    options = parser.parse_args()
    app = web.Application()
    app.router.add_post("/v1/chat/completions", Engine(options.cache_tokens).chat)
    app.router.add_get("/v1/models", list_models)
    app.router.add_get("/health", list_models)
    web.run_app(app, host="127.0.0.1", port=options.port, print=None, shutdown_timeout=1)


if __name__ == "__main__":
    main()
