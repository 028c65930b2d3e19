"""Compares two engines in containers of Docker with the same programs outside, all behind one gateway.

FastAPI echoes small requests, which shows the largest cost of a container's network. llama.cpp streams tokens, and each
is checked. The engines take turns. The script needs root and a network namespace of its own, in which it starts Docker.
"""

import argparse
import asyncio
import json
import os
import shutil
import subprocess
import time
from collections.abc import Callable
from functools import partial
from pathlib import Path

import xllamacpp
from containers import python_images
from containers.nodes import Nodes
from containers.registry import Registry
from containers.runtimes import Docker
from counting_model import CountingModel
from figures import ratio, spread, table
from generation import LONG_TOKENS, STREAMS, generate
from kit import ROOT, fetch_text

IMAGE = "localhost/engines"
GATEWAY_PORT = 8000
ECHO = b'{"text":"hello"}'
CONNECTIONS, TURN_SECONDS = 16, 2
COMMANDS = {
    "echo": "{app}/fastapi_server.py echo --host {host} --port {port}",
    "llama": "{app}/llama.py {app}/count.gguf {host}:{port}",
}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("venv", type=Path, help="environment with the wheel")
    parser.add_argument("--rounds", type=int, default=10)
    options = parser.parse_args()
    with (
        Registry(inherit=False) as registry,
        Docker(registry) as docker,
        Nodes(docker, options.venv.resolve() / "bin") as cluster,
    ):
        app = write_app(docker.directory / "app")
        python_images.build(docker, IMAGE, "reference", {str(app): app}, [])
        cluster.addresses["gateway-1"] = f"127.0.0.1:{GATEWAY_PORT}"
        cluster.start()
        measures: dict[str, tuple[str, Callable[[str], float]]] = {
            f"Requests/s of FastAPI, {CONNECTIONS} clients": ("echo", partial(requests_per_second, cluster, app)),
            f"Tokens/s of llama.cpp, {STREAMS} streams": ("llama", tokens_per_second),
        }
        rows = []
        for title, (engine, measure) in measures.items():
            deploy(cluster, app, COMMANDS[engine])
            outside, inside = take_turns(measure, options.rounds)
            rows.append([title, spread(outside), spread(inside), ratio(inside, outside)])
    print(table(["Engine", "Outside", "In a container", "Ratio"], rows))


def write_app(app: Path) -> Path:
    """Collects the files of both engines. They have the same path in the image."""
    packages = Path(xllamacpp.__file__).parents[1]
    for package in packages.glob("xllamacpp*"):
        shutil.copytree(package, app / package.name)
    for script in ("bench/overhead/fastapi_server.py", "tests/support/llama.py"):
        shutil.copy(ROOT / script, app)
    CountingModel(layers=8, width=640).write_gguf(app / "count.gguf")
    (app / "request").write_bytes(ECHO)
    return app


def deploy(cluster: Nodes, app: Path, arguments: str) -> None:
    """Serves an engine under the hosts `outside.test` and `inside.test`."""
    command = f"{python_images.environment('reference')}/bin/python {arguments}"
    cluster.delete_pipelines()
    outside = command.format(app=app, host="127.0.0.1", port="{port}")
    cluster.deploy(cluster.manifest("outside", None, image_secret=None, engine=outside))
    inside = command.format(app=app, host="0.0.0.0", port="{port}")
    cluster.deploy(cluster.manifest("inside", IMAGE, image_secret=None, engine=inside, port=8000))


def take_turns(measure: Callable[[str], float], rounds: int) -> tuple[list[float], list[float]]:
    """Returns the results outside and inside, without a first round that warms up."""
    results: dict[str, list[float]] = {"outside.test": [], "inside.test": []}
    for number in range(1 + rounds):
        for host in sorted(results, reverse=number % 2 == 0):
            results[host].append(measure(host))
    return results["outside.test"][1:], results["inside.test"][1:]


def requests_per_second(cluster: Nodes, app: Path, host: str) -> float:
    url = f"{cluster.url}/inference"
    if (found := fetch_text(url, ECHO, {"host": host})) != ECHO.decode():
        raise RuntimeError(f"{host} has responded with {found!r}")
    command = ["wrk", "-t1", f"-c{CONNECTIONS}", f"-d{TURN_SECONDS}s", f"--header=Host: {host}"]
    command += [f"--script={ROOT}/bench/support/post.lua", url]
    output = subprocess.check_output(command, env=os.environ | {"REQUEST_FILE": str(app / "request")}, text=True)
    result = json.loads(output.partition("RESULT ")[2])
    if result["bad_status"] or result["broken"]:
        raise RuntimeError(f"requests to {host} have failed: {result}")
    return float(result["requests"] / result["micros"] * 1e6)


def tokens_per_second(host: str) -> float:
    async def read_streams() -> None:
        await asyncio.gather(*(generate(GATEWAY_PORT, LONG_TOKENS, host) for _ in range(STREAMS)))

    start = time.perf_counter()
    asyncio.run(read_streams())
    return STREAMS * LONG_TOKENS / (time.perf_counter() - start)


if __name__ == "__main__":
    main()
