"""Deploys the workers of service/stages.py, and stops their requests at chosen places."""

import json
import random
import threading
from concurrent.futures import Future
from pathlib import Path
from typing import Any

from kit import TIMEOUT, Cluster, Load, Response, call, fetch, wait_until

Stage = dict[str, Any]

ADD = {"name": "add", "worker": "stages:Add", "max_batch_size": 32, "batching": "adaptive"}
PARTS = {"name": "parts", "worker": "stages:Parts", "max_concurrency": 8}
ENGINE = {"name": "engine", "engine": "python -m uvicorn engine:app --uds {socket} --log-level warning"}
# Fields of a request that reaches each kind of callee.
CALLEES = {"add": {"to": "add"}, "parts": {"to": "parts"}, "engine": {"to": "engine", "path": "/v1/completions"}}


def caller(*callees: str, name: str = "top") -> Stage:
    return {"name": name, "worker": "stages:Caller", "calls": {callee: callee for callee in callees}}


def on_node(number: int) -> Stage:
    return {"node_selector": {"node": f"agent-{number}"}}


class Pipeline:
    """A pipeline with the route `/NAME`."""

    def __init__(self, cluster: Cluster, name: str = "test") -> None:
        self.cluster, self.name, self.url = cluster, name, f"{cluster.url}/{name}"

    def manifest(self, *stages: Stage, revision: str = "old", **settings: Any) -> dict[str, Any]:
        return {
            "pipeline": self.name,
            "source": str(Path(__file__).with_name("service")),
            "stages": [{"env": {"REVISION": revision}, "timeout": f"{TIMEOUT}s"} | stage for stage in stages],
            "routes": [{"path": f"/{self.name}"}],
            "rollout": {"min_healthy_time": 0},
        } | settings

    def deploy(self, *stages: Stage, **settings: Any) -> None:
        self.cluster.deploy(self.manifest(*stages, **settings))
        # On an overloaded machine, the links between the nodes may need several attempts.
        wait_until(lambda: self.send().result().status != 503, "a first response")

    def call(self, **item: Any) -> Any:
        return call(self.url, {"n": 0} | item)

    def send(self, **item: Any) -> Future[Response]:
        """Sends a request in the background."""
        future: Future[Response] = Future()

        def run() -> None:
            try:
                future.set_result(fetch(self.url, json.dumps({"n": 0} | item, default=str).encode()))
            except Exception as error:
                future.set_exception(error)

        threading.Thread(target=run, daemon=True).start()
        return future

    def load(self, **item: Any) -> Load:
        """Returns four clients that check each response."""

        def client() -> bool:
            start = random.randrange(10**9)
            return self.call(do="loop", n=start, rounds=3, **item)["n"] == start + 3

        return Load(*[client] * 4)

    def revisions(self) -> list[Any]:
        return [each for each in self.cluster.status()["pipelines"] if each["name"] == self.name]

    def ready(self, stage: str) -> dict[int, str]:
        """Returns the node of each ready replica of a stage by process ID."""
        replicas = [each for revision in self.revisions() for each in revision["replicas"] if each["stage"] == stage]
        return {each["pid"]: each["node"] for each in replicas if each["state"] == "ready"}


def result(request: Future[Response]) -> Any:
    """Returns the JSON of a response, whose status must be 200."""
    response = request.result()
    assert response.status == 200, response
    return json.loads(response.body)


class Hold:
    """Stops a request until `release`.

    As the field `hold`, it stops the callee before its response, and as `hold_stream` after its first part. As `pause`,
    it stops the caller between two calls.
    """

    def __init__(self, directory: Path) -> None:
        self._directory = directory

    def __str__(self) -> str:
        return str(self._directory)

    def entries(self) -> list[int]:
        """Returns the process of each arrival."""
        return [int(file.name.split(".")[0]) for file in self._directory.glob("*.entered")]

    def wait_for_process(self) -> int:
        return wait_until(self.entries, "a held request")[0]

    def wait_for(self, event: str) -> None:
        wait_until((self._directory / event).exists, event)

    def release(self) -> None:
        (self._directory / "released").touch()
