"""Unchanged clients with llama.cpp and a FastAPI app, on one machine and on a cluster."""

import hashlib
import json
import random
import subprocess
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor, wait
from pathlib import Path
from typing import Any, NamedTuple

import openai
import pytest
from counting_model import continuation
from kit import TIMEOUT, read_metric
from support import APP, SERVICES, Stream, client, deploy, llama_stage, open_websocket

from examples.conftest import run_standalone

MIB = 1 << 20
# Memory that a process may add during an upload of any size.
MAX_GROWTH = 48 * MIB
REQUEST = {"model": "count", "messages": [{"role": "user", "content": "after 41"}], "max_tokens": 3}


class Service(NamedTuple):
    url: str
    agent_urls: list[str]


@pytest.fixture(scope="module", autouse=True)
def exact_resident_memory() -> Iterator[None]:
    """Turns off huge pages and the allocator's reserve. They add 15 to 45 MiB, depending on the timing of packets."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("MIMALLOC_ALLOW_THP", "0")
        patch.setenv("MIMALLOC_PURGE_DELAY", "0")
        yield


@pytest.fixture(scope="module", params=["standalone", "cluster"])
def service(request: pytest.FixtureRequest, model: Path, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Service]:
    llama = llama_stage(model)
    if request.param == "cluster":
        cluster = request.getfixturevalue("shared_cluster")
        deploy(cluster, llama, APP)
        yield Service(cluster.url, [cluster.agent_url(number) for number in (1, 2)])
    else:
        env = {"LLAMA": llama["engine"], "APP": APP["engine"]}
        with run_standalone(tmp_path_factory.mktemp("server"), SERVICES / "server.py", (), env) as running:
            yield Service(running.url, [])


def test_openai_client(service: Service) -> None:
    llama = client(service.url, "llama")
    stream = Stream(service.url, "llama", 50).finish()
    assert stream.tokens == 50
    (model,) = llama.models.list()
    assert model.id.endswith(f"/{stream.replica.pid}")
    assert llama.chat.completions.create(**REQUEST).choices[0].message.content == " 42 43 44"
    chunks = llama.completions.create(model="count", prompt="after 998", max_tokens=3, stream=True)
    assert "".join(chunk.choices[0].text for chunk in chunks) == " 999 1 2"
    events = llama.responses.create(model="count", input="count", max_output_tokens=3, stream=True)
    assert [event.delta for event in events if event.type == "response.output_text.delta"] == [" 1", " 2", " 3"]
    with pytest.raises(openai.BadRequestError, match="context size"):
        llama.completions.create(model="count", prompt="too long" * 1000)


def test_websocket_client(service: Service) -> None:
    with open_websocket(service.url) as socket:
        for message in ["", "grüße", random.randbytes(4 * MIB)]:
            socket.send(message)
            assert socket.recv(TIMEOUT) == message
        assert socket.ping().wait(TIMEOUT)
        socket.close(4000)
        assert socket.close_code == 4000, "the app confirms the code"


@pytest.fixture(scope="module")
def large_file(tmp_path_factory: pytest.TempPathFactory, is_full: bool) -> Iterator[Path]:
    path = tmp_path_factory.mktemp("upload") / "file"
    with path.open("wb") as file:
        file.writelines(random.randbytes(MIB) for _ in range(1024 if is_full else 128))
    yield path
    path.unlink()


def test_curl_uploads_a_file_with_bounded_memory(service: Service, large_file: Path) -> None:
    def read_memory() -> list[float]:
        return [read_metric(url, "process_resident_memory_bytes") for url in [service.url, *service.agent_urls]]

    size = large_file.stat().st_size
    command = ["curl", "-sS", "--fail", "-F", f"file=@{large_file}", f"{service.url}/app/upload"]
    samples = [read_memory()]
    assert all(samples[0])
    start = time.monotonic()
    with ThreadPoolExecutor(1) as thread:
        upload = thread.submit(subprocess.check_output, command, timeout=size / MIB)
        while not upload.done():
            wait([upload], 0.1)
            samples.append(read_memory())
    growth = max(max(process) - process[0] for process in zip(*samples, strict=True))
    print(
        f"\n{size // MIB} MiB in {time.monotonic() - start:.0f} s; no process grew by more than {growth / MIB:.1f} MiB"
    )
    with large_file.open("rb") as file:
        assert json.loads(upload.result()) == {"size": size, "sha256": hashlib.file_digest(file, "sha256").hexdigest()}
    assert growth < MAX_GROWTH


@pytest.mark.parametrize("stage", ["app", "llama"])
def test_browser_reads_a_stream_with_fetch(service: Service, browser: Any, release: Path, stage: str) -> None:
    read_first_part = """
        const [path, body] = arguments;
        const response = await fetch(path, {method: "POST", headers: {"content-type": "application/json"}, body});
        window.reader = response.body.pipeThrough(new TextDecoderStream()).getReader();
        return (await reader.read()).value;
    """
    browser.set_script_timeout(TIMEOUT)
    browser.get(f"{service.url}/app/page")
    body = json.dumps(REQUEST | {"stream": True, "until": str(release)})
    events = browser.execute_script(read_first_part, f"/{stage}/v1/chat/completions", body)
    release.touch()  # the stream of the app could not end before, so its first part was not buffered
    while part := browser.execute_script("return (await reader.read()).value"):
        events += part
    chunks = [json.loads(line.removeprefix("data:")) for line in events.splitlines() if line.startswith("data: {")]
    tokens = [token for chunk in chunks if (token := chunk["choices"][0]["delta"].get("content"))]
    assert len(tokens) >= 3 and "".join(tokens) == continuation(41, len(tokens))
    assert chunks[-1]["choices"][0]["finish_reason"] == "length"


def test_browser_uploads_a_form_with_fetch(service: Service, browser: Any) -> None:
    upload = """
        const body = new FormData();
        body.append("file", new Blob([new Uint8Array(arguments[0])]));
        return (await fetch("upload", {method: "POST", body})).json();
    """
    size = 12 * MIB  # above `max_request_size`
    browser.set_script_timeout(TIMEOUT)
    browser.get(f"{service.url}/app/page")
    assert browser.execute_script(upload, size) == {"size": size, "sha256": hashlib.sha256(bytes(size)).hexdigest()}
