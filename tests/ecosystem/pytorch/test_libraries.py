"""Tests scripts that use joblib, a DataLoader, aiohttp, Hydra and click, embedded and on a cluster."""

import contextlib
import re
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from kit import Program, call, fetch
from test_deploy import cluster  # noqa: F401 a fixture

LIBRARIES = """
import asyncio, dataclasses, os, sys
from mosec import Server, Worker

@dataclasses.dataclass
class Square:
    value: int

def square(number):
    return Square(number * number)

class Joblib(Worker):
    def forward(self, data):
        import joblib
        squares = joblib.Parallel(n_jobs=2)(joblib.delayed(square)(number) for number in range(4))
        processes = joblib.Parallel(n_jobs=2)(joblib.delayed(os.getpid)() for _ in range(2))
        return [sum(item.value for item in squares), type(squares[0]) is Square, os.getpid() in processes]

class Numbers:
    def __len__(self):
        return 4

    def __getitem__(self, index):
        return square(index).value

class Loader(Worker):
    def __init__(self):
        from torch.utils.data import DataLoader
        self.loaders = [
            DataLoader(Numbers(), 2, num_workers=1, multiprocessing_context=method, persistent_workers=True)
            for method in ("fork", "spawn")
        ]

    def forward(self, data):
        return [sum(int(batch.sum()) for batch in loader) for loader in self.loaders]

class Client(Worker):
    def __init__(self):
        import aiohttp
        self.prefix = asyncio.run(asyncio.sleep(0, "status"))
        self.session = aiohttp.ClientSession()

    async def forward(self, url):
        async with self.session.get(url) as response:
            return [self.prefix, response.status]

    async def close(self):
        await self.session.close()

if __name__ == "__main__":
    server = Server()
    for worker in (Joblib, Loader, Client):
        server.append_worker(worker, route=f"/{worker.__name__}")
    server.run()
"""
HYDRA = """
import os, hydra
from mosec import Server, Worker

class Model(Worker):
    def forward(self, data):
        return [os.environ["SIZE"], os.path.basename(os.getcwd())]

@hydra.main(version_base=None, config_path=".", config_name="config")
def main(config):
    server = Server()
    server.append_worker(Model, route="/Hydra", env=[{"SIZE": str(config.size)}])
    server.run()

if __name__ == "__main__":
    main()
"""
HYDRA_CONFIG = "size: 1\nhydra: {job: {chdir: true}, run: {dir: outputs/run}}\n"
CLICK = """
import click, os
from mosec import Server, Worker

class Model(Worker):
    def forward(self, data):
        return os.environ["NAME"]

@click.command(context_settings={"ignore_unknown_options": True, "allow_extra_args": True})
@click.option("--name")
def main(name):
    server = Server()
    server.append_worker(Model, route="/Click", env=[{"NAME": name}])
    server.run()

if __name__ == "__main__":
    main()
"""


@pytest.fixture(params=["embedded", pytest.param("on a cluster", marks=pytest.mark.long)])
def serve(request: pytest.FixtureRequest, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Any]:
    """Provides a function that serves a script with arguments, and returns its URL."""
    monkeypatch.chdir(tmp_path)
    script = tmp_path / "server.py"
    # Hydra rejects the flags of the server.
    env = {"MOSEC_ADDRESS": "127.0.0.1", "MOSEC_PORT": "0", "MOSEC_TIMEOUT": "60000"}

    def start(text: str, *arguments: str) -> str:
        script.write_text(text)
        if request.param == "embedded":
            program = stack.enter_context(Program(tmp_path, script, *arguments, env=env))
            stack.callback(stop, program)
            return f"http://127.0.0.1:{program.wait_for_port()}"
        running = request.getfixturevalue("cluster")
        running.deploy(script, "--name", "service", "--", *arguments, env=env, cwd=tmp_path)
        stack.callback(running.mosectl, "delete", "service")
        return running.url

    with contextlib.ExitStack() as stack:
        yield start


def stop(program: Program) -> None:
    assert program.stop() == 0
    assert not re.search("did not stop in time|threads still run|Traceback|Unclosed", program.output), program.output


def test_libraries_that_need_processes_or_an_event_loop(serve: Any) -> None:
    url = serve(LIBRARIES)
    assert call(f"{url}/Joblib", 1) == [14, True, False]
    assert call(f"{url}/Loader", 1) == [14, 14]
    assert call(f"{url}/Client", f"{url}/absent") == ["status", 404]


def test_hydra_changes_the_directory(serve: Any, tmp_path: Path) -> None:
    (tmp_path / "config.yaml").write_text(HYDRA_CONFIG)
    assert call(serve(HYDRA, "size=3") + "/Hydra", 1) == ["3", "run"]


def test_click_keeps_its_flag(serve: Any) -> None:
    url = serve(CLICK, "--name", "bert")
    assert call(f"{url}/Click", 1) == "bert"
    assert b"bert_" not in fetch(f"{url}/metrics")[2]
