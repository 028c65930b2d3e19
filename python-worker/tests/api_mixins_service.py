"""Workers for test_api_mixins.py. The chat models follow the script in the last message, whose steps end with `|`."""

import asyncio
import itertools

from mosec import Done, HTTPError, Response, Server, StepWorker, Worker
from mosec.mixin import ChatRequest, OpenAIChatMixin, OpenAISpeechMixin, OpenAITranscriptionMixin, RerankMixin, ToolCall


def follow(chat):
    script = chat.messages[-1]["content"]
    chat.prompt_tokens = len(script)
    for step in script.split("|"):
        if step == "forever":
            yield from itertools.repeat("and ")
        yield {
            "fail": HTTPError(409, "the model has failed"),
            "engine": HTTPError(409, {"error": {"message": "the model has failed"}}),
            "tool": ToolCall("add", {"a": "ä"}),
            "header": Response(headers={"x-own": "yes"}),
            "number": 7,
        }.get(step, step)


def report_end(worker, chat):
    print(f"{type(worker).__name__} has ended {chat.messages[-1]['content']}")


class Chat(OpenAIChatMixin):
    supports = ("tools",)
    example = {"messages": [{"role": "user", "content": "the example"}]}  # noqa: RUF012


class Sync(Chat, Worker):
    def forward(self, chat: ChatRequest):
        try:
            yield from follow(chat)
        finally:
            report_end(self, chat)


class Async(Chat, Worker):
    async def forward(self, chat, ctx):
        try:
            for part in follow(chat):
                yield await asyncio.sleep(0, part)
        finally:
            report_end(self, chat)


class Steps(Chat, StepWorker):
    def can_start(self, chat):
        return bool(chat.messages)

    def start(self, chat):
        return chat, follow(chat)

    def step(self, states):
        return [next(parts, Done()) for _, parts in states]

    def end(self, state):
        report_end(self, state[0])


class Caller(Chat, Worker):
    def __init__(self, llm):
        self.llm = llm

    async def forward(self, chat):
        try:
            if chat.body.get("whole"):
                yield await self.llm(chat.to_request(stream=False))
                return
            async for chunk in self.llm.stream(chat.to_request()):
                yield chunk
        finally:
            report_end(self, chat)


class Forgets(OpenAIChatMixin, Worker):
    def __init__(self, llm):
        self.llm = llm

    async def forward(self, chat):
        await self.llm(chat)


class Transcribe(OpenAITranscriptionMixin, Worker):
    supports = ("word_timestamps",)
    example = {"file": b"the example"}  # noqa: RUF012

    def forward(self, request):
        if request.prompt in (results := {"forget": None, "silence": iter(())}):
            return results[request.prompt]
        if request.prompt:
            return f"{request.prompt} {request.temperature}"
        words = [{"start": 0, "end": 1, "word": " a"}]
        return [
            {"start": 0, "end": 59.9996, "text": f" {request.file.read().decode()}", "words": words},
            {"start": 3600.25, "end": 3661, "text": "<b>\n\nc"},
        ]


class Speak(OpenAISpeechMixin, Worker):
    def forward(self, request):
        return None if request.input == "forget" else (letter.encode() for letter in request.input)


class Rerank(RerankMixin, Worker):
    def forward(self, pairs):
        return [None if document == "forget" else float(document) for _, document in pairs]


if __name__ == "__main__":
    server, chat = Server(), "/v1/chat/completions"
    server.append_worker(Sync, route=chat, models=["Sync"])
    server.append_worker(Async, route=chat, models=["Async"], max_concurrency=4)
    steps = server.append_worker(Steps, route=chat, models=["Steps"], max_batch_size=4)
    server.append_worker(Caller, route=chat, models=["Caller"], calls={"llm": steps})
    server.append_worker(Forgets, route=chat, models=["Forgets"], calls={"llm": steps})
    server.append_worker(Transcribe, route="/v1/audio/transcriptions", models=["m"])
    server.append_worker(Speak, route="/v1/audio/speech")
    server.append_worker(Rerank, route="/v1/rerank", max_batch_size=4)
    server.run()
