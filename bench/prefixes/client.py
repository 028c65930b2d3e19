"""Holds conversations through gateways, and measures their cached tokens and the times to their first tokens."""

import asyncio
import json
import random
import time
from dataclasses import dataclass, field
from statistics import fmean

import aiohttp
from workloads import Workload

MODEL = "model"


@dataclass
class Result:
    input_tokens: int = 0
    cached_tokens: int = 0
    first_token_seconds: list[float] = field(default_factory=list)

    @property
    def cached_percent(self) -> float:
        return 100 * self.cached_tokens / self.input_tokens

    @property
    def first_token_ms(self) -> float:
        return 1000 * fmean(self.first_token_seconds)


async def converse(urls: list[str], workload: Workload, seed: int) -> Result:
    """Sends each request to a random one of the gateways. Raises an error if a request fails."""
    conversations, generator, result = iter(workload.generate(seed)), random.Random(seed), Result()

    async def run_client(session: aiohttp.ClientSession) -> None:
        for conversation in conversations:
            messages = [{"role": "system", "content": conversation.system_prompt}]
            for question in conversation.questions:
                messages.append({"role": "user", "content": question})
                request = {"messages": messages, "model": MODEL, "max_tokens": workload.answer_tokens}
                answer = await ask(session, generator.choice(urls), request, result)
                messages.append({"role": "assistant", "content": answer})

    async with aiohttp.ClientSession(raise_for_status=True) as session:
        await asyncio.gather(*(run_client(session) for _ in range(workload.clients)))
    return result


async def ask(session: aiohttp.ClientSession, url: str, request: dict[str, object], result: Result) -> str:
    """Returns the answer, and adds its figures to `result`."""
    request = request | {"stream": True, "stream_options": {"include_usage": True}}
    answer, usage, start = "", None, time.perf_counter()
    async with session.post(f"{url}/v1/chat/completions", json=request) as response:
        async for line in response.content:
            if not line.startswith(b"data: {"):
                continue
            event = json.loads(line.removeprefix(b"data: "))
            text = "".join(choice["delta"].get("content") or "" for choice in event["choices"])
            if text and not answer:
                result.first_token_seconds.append(time.perf_counter() - start)
            answer += text
            usage = event.get("usage") or usage
    if not (answer and usage):
        raise RuntimeError(f"the stream of {url} is incomplete: answer {answer!r}, usage {usage}")
    result.input_tokens += usage["prompt_tokens"]
    result.cached_tokens += usage["prompt_tokens_details"]["cached_tokens"]
    return answer
