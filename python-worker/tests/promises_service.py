"""A chat model behind zero, one and two callers, and callers that share their calls."""

import asyncio
import os
import signal
from pathlib import Path

from mosec import HTTPError, Runtime, Server, ValidationError, Worker, keep_task
from mosec.mixin import OpenAIChatMixin

#: The timeout of the stages of `/short`, in seconds.
SHORT = 2


class Model(OpenAIChatMixin, Worker):
    """Follows the words of its prompt."""

    async def forward(self, chat, ctx):
        for word in chat.messages[0]["content"].split():
            match word:
                case "invalid":
                    raise ValidationError("no")
                case "busy":
                    raise HTTPError(429, "no")
                case "json":
                    raise HTTPError(400, {"error": {"message": "no"}})
                case "hang":
                    await asyncio.Event().wait()
                case "think":
                    await asyncio.sleep(SHORT / 10)
                    yield None
                case "path":
                    yield ctx.path
                case _ if not word.startswith("/"):
                    yield word
                case _ if not os.path.exists(word):
                    Path(word).touch()
                    os.kill(os.getpid(), signal.SIGKILL)


class Chat(OpenAIChatMixin, Worker):
    def __init__(self, model):
        self.model = model

    async def forward(self, chat):
        if chat.model == "await":
            yield (await self.model(chat.body | {"stream": False}))["choices"][0]["message"]["content"]
        else:
            async for event in self.model.stream(chat.body | {"stream": True}):
                yield event["choices"][0]["delta"].get("content")


class Relay(Worker):
    def __init__(self, model):
        self.model = model

    async def forward(self, data):
        async for event in self.model.stream(data):
            yield event


class Paths(Worker):
    def forward(self, data, ctx):
        return [[*item, each.path] for item, each in zip(data, ctx, strict=True)]


class Gate(Worker):
    async def forward(self, directory):
        Path(directory, "entered").touch()
        try:
            while not Path(directory, "open").exists():
                await asyncio.sleep(0.01)
        except asyncio.CancelledError:
            Path(directory, "cancelled").touch()
            raise
        return 1


def task_of(key, create, tasks={}):  # noqa: B006 - stands for the cache of a library, which the worker cannot see
    if key not in tasks:
        tasks[key] = asyncio.create_task(create(key))
    return tasks[key]


class Share(Worker):
    def __init__(self, gate):
        self.gate, self.tasks = gate, {}

    async def several_calls(self, directory):
        async with asyncio.TaskGroup() as group:
            first = group.create_task(asyncio.wait_for(self.gate(directory), 600))
        return first.result() + sum(await asyncio.gather(self.gate(directory), self.gate(directory)))

    async def forward(self, data, ctx):
        directory, name, way = data
        task = task_of(directory, self.several_calls)
        if "kept" in way:
            self.tasks[directory] = task
        if "among many" in way:
            self.tasks |= {(directory, number): None for number in range(5000)}
        if "explicit" in way:
            keep_task(task)
        Path(directory, f"{name}-waits").touch()
        task_of((directory, name), lambda _: report_end(ctx, Path(directory, f"{name}-left")))
        return await (asyncio.shield(task) if "shielded" in way else task)


async def report_end(ctx, file):
    while not ctx.cancelled():
        await asyncio.sleep(0.01)
    file.touch()


if __name__ == "__main__":
    server = Server()
    model = server.append_worker(Model, max_concurrency=8, route="/0/chat/completions")
    one = server.append_worker(Chat, calls={"model": model}, route="/1/chat/completions")
    two = server.append_worker(Chat, calls={"model": one}, route="/2/chat/completions")
    server.append_worker(Relay, calls={"model": one}, route="/relay/chat/completions")
    inner = Runtime(Chat, calls={"model": model}, timeout=SHORT)
    server.append_worker(Chat, calls={"model": inner}, timeout=SHORT, route="/short/chat/completions")
    server.append_route("/limited/chat/completions", [two], timeout=SHORT)
    paths = server.append_worker(Paths, max_batch_size=4, route=["/a", "/b"])
    server.append_worker(Paths, max_batch_size=4, route="/b")
    server.append_worker(Relay, calls={"model": paths}, route="/c")
    server.append_worker(Share, calls={"gate": Runtime(Gate, max_concurrency=8)}, route="/share")
    server.run()
