"""Starts new engines behind this project or behind `smg`, the gateway of SGLang."""

import contextlib
import json
import shlex
import sys
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

from client import MODEL
from kit import Cluster, Sandbox, fetch, free_port


@dataclass(frozen=True)
class Engines:
    # Has the placeholder {port}.
    command: str
    count: int
    # The number of nodes that have them, behind this project.
    nodes: int


@contextlib.contextmanager
def cluster(venv: Path, engines: Engines, affinity: str, gateways: int) -> Iterator[list[str]]:
    """Yields the URLs of the gateways."""
    stage = {"name": "llm", "engine": engines.command, "replicas": engines.count, "affinity": affinity}
    with Cluster(programs=venv / "bin") as running:
        running.start(agents=engines.nodes, gateways=gateways)
        running.deploy(
            {
                "pipeline": "llm",
                "source": Path(__file__).with_name("service"),
                "stages": [stage | {"spread": {"by": "node"}}],
                "routes": [{"path": "/v1", "stages": ["llm"], "models": [MODEL]}],
            }
        )
        yield running.urls


@contextlib.contextmanager
def smg(engines: Engines, policy: str, gateways: int) -> Iterator[list[str]]:
    """Yields the URLs of the gateways. They have the default settings, and so share no state."""
    with Sandbox() as sandbox:

        def wait_for(urls: list[str], path: str) -> None:
            sandbox.wait_until(
                lambda: all(fetch(url + path).status == 200 for url in urls), f"{path} of {urls}", ignore=(OSError,)
            )

        engine_urls, urls = [], []
        for number in range(engines.count):
            port = free_port()
            sandbox.spawn(f"engine-{number}", *shlex.split(engines.command.format(port=port)))
            engine_urls.append(f"http://127.0.0.1:{port}")
        wait_for(engine_urls, "/health")
        for number in range(gateways):
            port = free_port()
            flags = [f"--policy={policy}", "--host=127.0.0.1", f"--port={port}", f"--prometheus-port={free_port()}"]
            flags += ["--log-level=warn", "--disable-tokenizer-autoload", "--worker-urls", *engine_urls]
            sandbox.spawn(f"smg-{number}", Path(sys.executable).with_name("smg"), "launch", *flags)
            urls.append(f"http://127.0.0.1:{port}")

        def healthy_engines(url: str) -> int:
            return sum(worker["is_healthy"] for worker in json.loads(fetch(f"{url}/workers").body)["workers"])

        sandbox.wait_until(
            lambda: all(healthy_engines(url) == engines.count for url in urls), "all engines", ignore=(OSError,)
        )
        wait_for(urls, "/readiness")
        yield urls
