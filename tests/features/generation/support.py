"""Deploys the services of the tests, and reads their streams with the `openai` client."""

import functools
import random
import shlex
import time
from collections.abc import Sequence
from pathlib import Path
from typing import Any, NamedTuple

import openai
import psutil
from counting_model import LAST_NUMBER, continuation
from kit import ROOT, TIMEOUT, Cluster, is_running, wait_until
from websockets.sync.client import ClientConnection, connect

PIPELINE = "test"
SERVICES = Path(__file__).with_name("services")
# Number of GPUs that the first agent declares.
GPUS = 4

APP = {
    "name": "app",
    "engine": f"uvicorn app:app --app-dir {shlex.quote(str(SERVICES))} --uds {{socket}} --log-level warning",
}
SESSION_APP = APP["engine"].replace("app:app", "session_app:app")
GENERATOR = {"name": "generator", "worker": "workers:Count", "max_concurrency": 64, "timeout": f"{TIMEOUT}s"}


def llama_stage(model: Path) -> dict[str, Any]:
    command = shlex.join(["python", str(ROOT / "tests/support/llama.py"), str(model), "{socket}"])
    return {"name": "llama", "engine": command, "max_concurrency": 16}


def deploy(
    cluster: Cluster, *stages: dict[str, Any], revision: str = "old", step_timeout: int = TIMEOUT, **settings: Any
) -> None:
    """Deploys or updates the pipeline. By default, each stage serves the OpenAI API below `/NAME/v1`."""

    def route(stage: dict[str, Any]) -> dict[str, Any]:
        prefix = f"/{stage['name']}"
        paths = {"path": prefix, "strip": prefix} if "engine" in stage else {"path": f"{prefix}/v1/chat/completions"}
        return paths | {"stages": [stage["name"]]}

    manifest = {
        "pipeline": PIPELINE,
        "source": SERVICES,
        "timeout": f"{TIMEOUT}s",
        "stages": [stage | {"env": stage.get("env", {}) | {"REVISION": revision}} for stage in stages],
        "routes": [route(stage) for stage in stages],
        **settings,
    }
    cluster.deploy(manifest, f"--timeout={step_timeout}s")


def ready_replicas(cluster: Cluster) -> dict[int, str]:
    """Returns the node of each ready replica by process ID."""
    replicas = [replica for revision in cluster.status()["pipelines"] for replica in revision["replicas"]]
    return {replica["pid"]: replica["node"] for replica in replicas if replica["state"] == "ready"}


def wait_for_exit(processes: Sequence[psutil.Process]) -> None:
    wait_until(lambda: not any(is_running(each.pid) for each in processes), f"these have exited: {processes}")


@functools.cache
def client(url: str, stage: str) -> openai.OpenAI:
    """Returns a client without retries, which would hide lost requests."""
    return openai.OpenAI(base_url=f"{url}/{stage}/v1", api_key="none", max_retries=0, timeout=TIMEOUT)


def open_websocket(url: str) -> ClientConnection:
    return connect(f"ws{url.removeprefix('http')}/app/echo", open_timeout=TIMEOUT, max_size=None, proxy=None)


class Replica(NamedTuple):
    revision: str
    pid: int


class Stream:
    """A response that has begun. It counts from a random number, so that tokens of another response are detected."""

    def __init__(
        self,
        url: str,
        stage: str,
        tokens: int = 3,
        until: Path | None = None,
        history: Sequence[dict[str, str]] = (),
        headers: dict[str, str] | None = None,
    ) -> None:
        """Sends the request. For `until`, see services/counting.py."""
        self.tokens = 0
        self._after = random.randint(1, LAST_NUMBER)
        self._text = ""
        self._model = ""
        self._finish_reason = None
        self._chunks = client(url, stage).chat.completions.create(
            model="count",
            messages=[*history, {"role": "user", "content": f"after {self._after}"}],
            max_tokens=tokens,
            stream=True,
            extra_body={"until": str(until)} if until else None,
            extra_headers=headers,
        )

    @property
    def replica(self) -> Replica:
        if not self._model:
            self.read()
        revision, pid = self._model.split("/")
        return Replica(revision, int(pid))

    def read(self) -> bool:
        """Reads and checks the next chunk. Returns false at the end of a complete stream."""
        chunk = next(self._chunks, None)
        if chunk is None:
            assert self._finish_reason == "length", f"the stream was cut without an error after {self._text!r}"
            return False
        assert self._model in ("", chunk.model), "the stream moved to another replica"
        self._model = chunk.model
        self._finish_reason = chunk.choices[0].finish_reason
        self._text += chunk.choices[0].delta.content or ""
        self.tokens = self._text.count(" ")
        assert self._text == continuation(self._after, self.tokens)
        return True

    def close(self) -> None:
        """Disconnects."""
        self._chunks.close()

    def finish(self) -> "Stream":
        """Reads and checks the remaining chunks. Raises `openai.APIError` if the stream is interrupted."""
        deadline = time.monotonic() + TIMEOUT
        try:
            while self.read():
                assert time.monotonic() < deadline, "the stream does not end"
        except openai.APITimeoutError as error:
            raise AssertionError("the stream hangs") from error
        return self
