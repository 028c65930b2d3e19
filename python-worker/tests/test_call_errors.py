"""Tests what users see if the codecs of a call do not match, or if a process is killed during a stream."""

import os
import signal
from collections.abc import Iterator

import openai
import pytest
from kit import TIMEOUT, Service

SCRIPT = """
import asyncio, json, os
from mosec import Runtime, Server, Worker
from mosec.mixin import NumBinIPCMixin, OpenAIChatMixin

class Echo(Worker):
    def forward(self, data):
        return data

class Arrays(NumBinIPCMixin, Echo):
    pass

class ReadsJson(Echo):
    def deserialize_ipc(self, data):
        return json.loads(data)

class WritesJson(Echo):
    def serialize_ipc(self, data):
        return json.dumps(data).encode()

class Pause(Worker):
    async def forward(self, data):
        yield os.getpid()
        await asyncio.Event().wait()

class Chat(OpenAIChatMixin, Worker):
    def __init__(self, **handles):
        self.handles = handles

    async def forward(self, chat):
        async for part in self.handles[chat.model].stream("a"):
            yield f"{os.getpid()} {part}"

if __name__ == "__main__":
    server = Server()
    calls = {worker.__name__: Runtime(worker, timeout=60) for worker in (Arrays, ReadsJson, WritesJson, Pause)}
    server.append_worker(Chat, calls=calls, route="/v1/chat/completions")
    server.run()
"""


@pytest.fixture(scope="module")
def service(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Service]:
    with Service(tmp_path_factory.mktemp("call_errors"), SCRIPT) as service:
        yield service


def texts(service: Service, callee: str) -> Iterator[str]:
    with openai.OpenAI(base_url=f"{service.url}/v1", api_key="none", timeout=TIMEOUT, max_retries=0) as client:
        stream = client.chat.completions.create(model=callee, messages=[{"role": "user", "content": "a"}], stream=True)
        yield from filter(None, (chunk.choices[0].delta.content for chunk in stream))


@pytest.mark.parametrize("callee", ["Arrays", "ReadsJson", "WritesJson"])
def test_log_explains_codecs_that_do_not_match(service: Service, callee: str) -> None:
    start, advice = len(service.output), "help: check that `deserialize_ipc` of this stage matches `serialize_ipc`"
    with pytest.raises(openai.APIStatusError):
        next(texts(service, callee))
    service.wait_until(lambda: advice in service.output[start:], advice)


@pytest.mark.parametrize(("victim", "error"), [("callee", openai.APIError), ("caller", openai.APIConnectionError)])
def test_stream_of_a_killed_process_never_looks_complete(service: Service, victim: str, error: type[Exception]) -> None:
    stream = texts(service, "Pause")
    caller, callee = map(int, next(stream).split())
    os.kill(caller if victim == "caller" else callee, signal.SIGKILL)
    with pytest.raises(error) as caught:
        next(stream)
    assert caught.type is error
