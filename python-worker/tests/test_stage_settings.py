"""Tests the names, arguments, resources and timeouts that a script gives its stages."""

import dataclasses
import functools
import inspect
import json
import sys
from dataclasses import MISSING
from pathlib import Path
from typing import Any

import pytest
import random_settings
from configured_service import Concurrent, Events, Parts, Plain, Steps, Surroundings
from kit import TIMEOUT, Program

from mosec import Runtime, Server, Worker
from mosec._engines.engine import Engine
from mosec.testing import TestClient

DRY_RUN = """
from mosec import Server, Worker

class Model(Worker):
    def __init__(self, text):
        self.example = text

    def forward(self, data):
        return data

if __name__ == "__main__":
    server = Server()
    server.append_worker(Model, name="owner/model", args={"text": "from args"}, gpus=1)
    server.run()
"""


@pytest.fixture
def server(monkeypatch: pytest.MonkeyPatch) -> Server:
    monkeypatch.setattr(sys, "argv", ["pytest"])
    monkeypatch.delenv("CUDA_VISIBLE_DEVICES", raising=False)
    return Server()


def test_every_kind_of_worker_gets_its_arguments(server: Server) -> None:
    model = {"z": [None, True, 1.0, 0.1 + 0.2, 2**70], "a": "größe \udcff"}
    arguments = {"model": model}
    server.append_worker(Plain, args=arguments, route="/plain")
    arguments["model"] = "chosen"
    server.append_worker(Concurrent, args=arguments, route="/concurrent", max_concurrency=2)
    for worker in (Parts, Events, Steps):
        server.append_worker(worker, args=arguments, route=f"/{worker.__name__.lower()}")
    with TestClient(server, "--timeout", "60s") as client:
        assert json.dumps(client.post("/plain", json=1).json()) == json.dumps({"model": model, "size": 1})
        for path in ("/concurrent", "/parts", "/events", "/steps"):
            assert "chosen" in client.post(path, json=1).raise_for_status().text


def test_dry_run_uses_arguments_and_any_name(tmp_path: Path) -> None:
    with Program(tmp_path, DRY_RUN, "--dry-run", env={"CUDA_VISIBLE_DEVICES": ""}) as program:
        assert program.process.wait(TIMEOUT) == 0, program.output
    assert "from args" in program.output and "owner/model" in program.output
    assert "`gpus` has no effect on this machine" in program.output


# CUDA is not involved: the server takes the names of the devices from the variable.
@pytest.mark.parametrize(
    ("visible", "expected"),
    [
        ("4,GPU-a, 6,-1,7", ["6", "4,GPU-a", "6", "own", "4,GPU-a, 6,-1,7"]),
        ("3", ["3", "3", "3", "own", "3"]),
    ],
)
def test_stages_share_the_gpus_of_the_machine(
    server: Server, monkeypatch: pytest.MonkeyPatch, visible: str, expected: list[str]
) -> None:
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", visible)
    server.append_worker(Surroundings, name="a", gpus=0.5, cpus=64, env={"A": "b"})
    server.append_worker(Surroundings, name="b", gpus=2, gpu_memory="1GiB")
    server.append_worker(Surroundings, name="c", gpus="500m")
    server.append_worker(Surroundings, name="d", gpus=1, env={"CUDA_VISIBLE_DEVICES": "own"})
    server.append_worker(Surroundings, name="e")
    with TestClient(server, "--timeout", "60s") as client:
        names, devices, variables = zip(*client.post("/inference", json=[]).json(), strict=True)
    assert (names, list(devices), variables) == (tuple("abcde"), expected, ("b", None, None, None, None))


def test_resources_and_variables_are_part_of_the_specification(server: Server) -> None:
    server.register_runtime({"/a": [Runtime(Surroundings, num=2, gpus=1 / 3, cpus=1.001, env={"A": "b"})]})
    server.append_engine("serve {port}", name="llm", gpus=2, gpu_memory="1KiB", memory=5, env={"C": "d"})
    worker, engine = server._spec()["stages"]
    assert worker["needs"] == {"gpus": 33, "cpus": 1001, "gpu_memory": 0, "memory": 0}
    assert worker["env"] == [{"A": "b"}, {"A": "b"}] and "args" not in worker
    assert engine["needs"] == {"gpus": 200, "cpus": 0, "gpu_memory": 1024, "memory": 5}
    assert (engine["name"], engine["env"]) == ("llm", [{"C": "d"}])


# Values other than the defaults. A setting that is missing here gets its values from random_settings.py.
SHARED = {"num": 2, "env": {"A": "b"}, "timeout": 7, "max_concurrency": 2, "name": "b", "gpus": 2, "gpu_memory": 1}
SHARED |= {"cpus": 1, "memory": 1, "model_files": "a/b"}
SHARED |= {"replicas": 2, "max_replicas": 4, "target_load": "50%", "attempts": 1, "delivery": "at_most_once"}
SHARED |= {"node_selector": {"a": "b"}, "spread": {"by": "a"}, "anti_affinity": "other"}
SHARED |= {"max_requests": 1, "max_memory": 1}
OF_WORKERS = {"worker": Parts, "max_batch_size": 2, "max_wait_time": 7, "batching": "adaptive", "max_wait": "0s"}
OF_WORKERS |= {"calls": {"size": Runtime(Surroundings)}, "start_timeout": "1h", "args": {"model": 2}, "preload": True}
OF_WORKERS |= {"affinity": "header:x-tenant"}
OF_ENGINES = {"command": "b {port}", "strip": "/v1", "health": "/b", "start_timeout": 7, "affinity": "prompt"}
OF_ENGINES |= {"delivery": "retry", "strict_health": True, "trust_forwarded": True, "redirect_root": False}
OF_ENGINES |= {"include_usage": True, "sticky_responses": True, "sessions": "cookie"}
OF_ENGINES |= {"health_contains": "READY", "busy_status": 409}
RANDOM_VALUES = random_settings.OF_STAGES | random_settings.OF_WORKERS | random_settings.OF_ENGINES


@pytest.mark.parametrize(
    ("settings", "append", "base", "values"),
    [
        (Runtime, Server.append_worker, {"worker": Concurrent, "args": {"model": 1}}, SHARED | OF_WORKERS),
        (Engine, Server.append_engine, {"command": "a {port}", "max_concurrency": 1}, SHARED | OF_ENGINES),
    ],
)
@pytest.mark.usefixtures("server")
def test_every_setting_reaches_the_specification(settings: Any, append: Any, base: Any, values: Any) -> None:
    def spec(**changes: Any) -> Any:
        append(server := Server(), **base | {"name": "a", "gpus": 1, "max_replicas": 3} | changes)
        server.append_worker(Surroundings, name="other", route="/other")
        return server._spec()

    parameters = inspect.signature(append).parameters
    defaults = {field.name: field.default for field in dataclasses.fields(settings)}
    of_stage = set(parameters) - {"self", "route", "methods", "public", "models", "jobs", "protocol", "host"}
    assert of_stage == set(defaults), f"`{append.__name__}` and the dataclass `{settings.__name__}` need the same names"
    assert [name for name, value in defaults.items() if value not in (parameters[name].default, MISSING)] == []
    names = set(defaults) - {"start_method"}
    assert set(values) <= names
    for name in sorted(names):
        candidates = [values[name]] if name in values else RANDOM_VALUES.get(name)
        assert candidates, f"give `{name}` values in random_settings.py"
        needed = {"image": {"image": "app"}, "nodes": {"nodes": 2}}.get(random_settings.NEEDS.get(name, ""), {})
        assert any(spec(**needed, **{name: value}) != spec(**needed) for value in candidates), (
            f"`{name}` does not reach the specification"
        )


class Positional(Surroundings):
    def __init__(self, model: str, /) -> None: ...


CYCLE: list[Any] = []
CYCLE.append(CYCLE)


@pytest.mark.parametrize(
    ("worker", "settings", "message"),
    [
        (Plain, {}, "Plain.__init__ needs a value for 'model': add it to `args`"),
        (Plain, {"args": {"modle": 1}}, "no parameter 'modle', did you mean 'model'? (it takes model, size)"),
        (Surroundings, {"args": {"model": 1}}, "no parameter 'model' (it takes none)"),
        (Positional, {"args": {"model": 1}}, "takes 'model' only by position"),
        (Plain, {"args": ["small"]}, "expected a dictionary such as"),
        (Plain, {"args": {"model": [Path("a")]}}, "args['model'][0]: expected a JSON value, found the PosixPath"),
        (Plain, {"args": {"model": {1: "cat"}}}, "args['model']: expected strings as keys, found 1"),
        (Plain, {"args": {"model": float("inf")}}, "args['model']: expected a finite number, found inf"),
        (Plain, {"args": {"model": CYCLE}}, "expected at most 64 levels"),
        (Surroundings, {"name": ""}, "name must be a printable string of 1 to 200 bytes"),
        (Surroundings, {"name": "a\nb"}, "name must be a printable string"),
        (Surroundings, {"name": "first"}, "the name 'first' is already used by another stage"),
        (Surroundings, {"gpus": 1.5}, "gpus must be a fraction of one GPU"),
        (Surroundings, {"gpus": 0.001}, "gpus must be 0 or a number from 0.01"),
        (Surroundings, {"gpus": [0, 1]}, "but you give [0, 1]"),
        (Surroundings, {"cpus": float("nan")}, "cpus must be 0 or a number"),
        (Surroundings, {"cpus": "two"}, "cpus must be a number or a valid text"),
        (Surroundings, {"gpu_memory": "8GiB"}, "gpu_memory needs `gpus`"),
        (Surroundings, {"env": {"A": 1}}, "env must contain only strings but you give <class 'int'> for 'A'"),
    ],
)
def test_invalid_settings_are_rejected(server: Server, worker: type[Worker], settings: Any, message: str) -> None:
    server.append_engine("serve {port}", name="first")
    with pytest.raises((AssertionError, TypeError, ValueError)) as error:
        server.append_worker(worker, **settings)
    assert message in str(error.value)


def test_classes_whose_arguments_come_from_elsewhere_are_accepted() -> None:
    def inject(method: Any) -> Any:
        return functools.wraps(method)(lambda self: method(self, "injected"))

    class Factory(type(Worker)):
        def __call__(cls) -> Any:
            return super().__call__("made")

    class Decorated(Plain):
        __init__ = inject(Plain.__init__)

    class Made(Plain, metaclass=Factory): ...

    class Open(Plain):
        def __init__(self, *values: Any, **options: Any) -> None: ...

    @dataclasses.dataclass
    class Fields(Surroundings):
        model: str
        labels: list[str] = dataclasses.field(default_factory=list)

    for worker, arguments in ((Decorated, {}), (Made, {}), (Open, {"any-name": 1}), (Fields, {"model": "a"})):
        assert Runtime(worker, args=arguments).args == arguments


@pytest.mark.parametrize(
    ("routes", "options", "expected"),
    [
        ([[0, 0, 0]], {}, 3000),
        ([[0.5, 2.5]], {}, 3000),
        ([[0, 30]], {}, 33_000),
        ([[3, 3], [5]], {}, 9000),
        ([[30]], {"argv": ["--timeout", "3000"]}, 3000),
        ([[30]], {"variable": "3s"}, 3000),
    ],
)
def test_timeout_of_requests_follows_the_stages_unless_it_is_set(
    monkeypatch: pytest.MonkeyPatch, routes: list[list[float]], options: Any, expected: int
) -> None:
    monkeypatch.setattr(sys, "argv", ["server.py", "--port", "0", *options.get("argv", [])])
    monkeypatch.setenv("MOSEC_TIMEOUT", options.get("variable", ""))
    server = Server()
    server.append_worker(Parts, args={"model": 1}, timeout=600, route="/stream")
    for number, timeouts in enumerate(routes):
        for timeout in timeouts:
            server.append_worker(Surroundings, timeout=timeout, route=f"/{number}")
    spec = server._spec()
    assert spec["timeout"] == expected
    assert [stage["timeout"] for stage in spec["stages"][1:]] == [(t or 3) * 1000 for each in routes for t in each]
