"""Tests the validation of `Server` and the specification that it creates."""

import json
import multiprocessing
import socket
import subprocess
import sys
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import TYPE_CHECKING, Any

import pytest

import mosec
from mosec import Runtime, Server, SSEWorker, Worker, server
from mosec._user_code.source import SourceError
from mosec.mixin import TypedMsgPackMixin

if TYPE_CHECKING:
    from nowhere import Missing


class First(Worker):
    def forward(self, data: Any) -> Any:
        return data


class Last(First):
    resp_mime_type = "text/plain"


# This process is never started.
PROCESS = multiprocessing.Process()


class Streaming(SSEWorker):
    def forward(self, data: Any) -> Any:
        return data


@pytest.fixture
def served_configs(monkeypatch: pytest.MonkeyPatch) -> list[dict[str, Any]]:
    """Records the configurations that `run` passes to the native extension. Each call returns 0."""
    calls: list[dict[str, Any]] = []
    monkeypatch.setattr(mosec._native, "serve", lambda text, stop: calls.append(json.loads(text)) or 0)
    monkeypatch.setattr(sys, "argv", ["server.py", "--port", "0"])
    return calls


@pytest.fixture(autouse=True)
def reset_module_state() -> Iterator[None]:
    yield
    server.intercept, server.in_worker = None, False


def disable_serving() -> None:
    """Makes `Server.run` print the specification instead of serving it, and disables the check of the port."""
    server.intercept = print


def spec_of(service: Server) -> dict[str, Any]:
    """Calls `Server.run` without serving and returns the specification that it would serve."""
    specs: list[dict[str, Any]] = []
    server.intercept = specs.append
    service.run()
    return specs[0]


def append_worker(*arguments: Any, **named: Any) -> Callable[[], Any]:
    return lambda: Server().append_worker(*arguments, **named)


@pytest.mark.parametrize(
    ("make", "error", "text"),
    [
        (append_worker(int), AssertionError, "worker must be inherited from mosec.Worker"),
        (append_worker("First"), AssertionError, "worker must be inherited from mosec.Worker"),
        (lambda: Server().register_daemon("x", 5), AssertionError, "<class 'int'> is not a process or subprocess"),
        (lambda: Server().register_daemon(5, PROCESS), AssertionError, "daemon name should be a string"),
        (append_worker(First, num=0), AssertionError, "worker number must be no less than 1"),
        (append_worker(First, num=1.5), AssertionError, "worker number must be integer but you give <class 'float'>"),
        (append_worker(First, max_batch_size=0), AssertionError, "maximum batch size must be no less than 1"),
        (append_worker(First, max_batch_size="1"), AssertionError, "maximum batch size must be integer but you give"),
        (append_worker(First, max_wait_time=1.5), AssertionError, "maximum wait time must be integer but you give"),
        (append_worker(First, timeout="a"), AssertionError, "forward timeout must be a number"),
        (append_worker(First, start_method="x"), AssertionError, "start method must be one of"),
        (append_worker(First, env=[]), AssertionError, r"len\(env\) must equal to num"),
        (append_worker(First, env=[{"a": 1}]), AssertionError, "env must be a list of string dictionary"),
        (append_worker(First, env="x"), AssertionError, "env must be a list of string dictionary"),
        (append_worker(First, env=["x"]), AssertionError, "env must be a list of string dictionary"),
        (append_worker(First, route="/metrics"), ValueError, "'/metrics' is reserved, try another one"),
        (append_worker(First, route="abc"), ValueError, "starts with '/'"),
        (append_worker(First, route="/{x}"), ValueError, "starts with '/'"),
        (append_worker(First, route=[]), ValueError, "at least one route"),
        (append_worker(First, route=["/a", "/a"]), ValueError, "each route once"),
        (lambda: Runtime(First, timeout=-1), AssertionError, "forward timeout must be no less than 0"),
        (append_worker(First, batching="eager"), AssertionError, "batching must be one of"),
        (lambda: Runtime(First, max_wait_time=-1), AssertionError, "maximum wait time must be no less than 0"),
        (lambda: Server().register_runtime({"/": [Runtime(First)]}), ValueError, "'/' is reserved"),
        (lambda: Server().register_runtime({"/a": []}), ValueError, "at least one stage"),
        (lambda: Server().register_runtime({"/a": [First]}), TypeError, "expected mosec.Runtime objects"),
        (lambda: Server().run(), AssertionError, "no worker registered"),
    ],
)
def test_invalid_arguments_are_rejected(make: Callable[[], Any], error: type[Exception], text: str) -> None:
    disable_serving()
    with pytest.raises(error, match=text):
        make()


def test_register_runtime_requires_an_empty_server() -> None:
    disable_serving()
    service = Server()
    service.append_worker(First)
    with pytest.raises(RuntimeError, match="can only be registered to an empty mosec server"):
        service.register_runtime({"/a": [Runtime(First)]})


def test_port_in_use_is_rejected_early_and_by_run(monkeypatch: pytest.MonkeyPatch) -> None:
    with socket.create_server(("127.0.0.1", 0)) as taken:
        port = taken.getsockname()[1]
        monkeypatch.setattr(sys, "argv", ["server.py", "--address", "127.0.0.1", "--port", str(port)])
        with pytest.raises(RuntimeError, match=f"127.0.0.1:{port} is in use"):
            Server()
        monkeypatch.setattr(sys, "argv", ["pytest"])
        monkeypatch.setenv("MOSEC_ADDRESS", "127.0.0.1")
        monkeypatch.setenv("MOSEC_PORT", str(port))
        service = Server()
        service.append_worker(First)
        with pytest.raises(RuntimeError, match=f"127.0.0.1:{port} is in use. Please change to a free one"):
            service.run()


def test_specification_contains_options_stages_and_routes(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sys, "argv", ["server.py", "--timeout", "5000", "--capacity", "7", "--mine", "x"])
    disable_serving()
    service = Server()
    service.append_worker(First, num=2, env=[{"A": "1"}, {"A": "2"}], route=["/a", "/b"])
    service.append_worker(
        Last, max_batch_size=8, max_wait_time=3, timeout=0.25, route="/b", batching="adaptive", max_requests=9
    )
    spec = spec_of(service)
    first, last = spec["stages"]
    assert first == {
        "name": first["name"],
        "module": __name__,
        "class": "First",
        "replicas": 2,
        "max_concurrency": None,
        "max_batch_size": 1,
        "max_wait": 10,
        "batching": "window",
        "timeout": 5000,
        "env": [{"A": "1"}, {"A": "2"}],
        "node_selector": {},
        "delivery": "retry",
        "attempts": 3,
        "mime": "application/json",
        "streaming": False,
        "request_headers": [],
        "max_requests": None,
        "max_memory": None,
        "needs": {"gpus": 0, "gpu_memory": 0, "cpus": 0, "memory": 0},
    }
    assert (last["max_batch_size"], last["max_wait"], last["timeout"], last["mime"]) == (8, 3, 250, "text/plain")
    assert (last["batching"], last["max_requests"]) == ("adaptive", 9)
    assert spec["routes"] == [{"path": "/a", "stages": [0]}, {"path": "/b", "stages": [0, 1]}]
    assert (spec["name"], spec["timeout"], spec["capacity"]) == ("local", 5000, 7)
    streaming = Server()
    streaming.append_worker(Streaming)
    (stage,) = spec_of(streaming)["stages"]
    assert (stage["streaming"], stage["mime"]) == (True, "text/event-stream")
    assert spec["max_request_bytes"] == 10 * 1024 * 1024
    assert spec["source"]["argv"] == ["--timeout", "5000", "--capacity", "7", "--mine", "x"]
    assert spec["source"]["python"] == sys.executable


def test_stages_are_numbered_consecutively() -> None:
    first, second = Runtime(First), Runtime(Last)
    assert first.name.startswith("First_") and second.name.startswith("Last_")
    assert int(second.name.removeprefix("Last_")) == int(first.name.removeprefix("First_")) + 1


def test_runtime_in_several_routes_is_one_stage() -> None:
    disable_serving()
    shared, own = Runtime(First), Runtime(Last)
    service = Server()
    service.register_runtime({"/a": [own, shared], "/b": [shared]})
    spec = spec_of(service)
    assert [stage["name"] for stage in spec["stages"]] == [own.name, shared.name]
    assert spec["routes"] == [{"path": "/a", "stages": [0, 1]}, {"path": "/b", "stages": [1]}]


def test_negative_times_select_the_default() -> None:
    disable_serving()
    service = Server()
    service.append_worker(First, max_wait_time=-5, timeout=-1)
    (stage,) = spec_of(service)["stages"]
    assert (stage["max_wait"], stage["timeout"]) == (10, 3000)


def test_timeout_below_a_millisecond_is_rounded_up() -> None:
    disable_serving()
    service = Server()
    service.append_worker(First, timeout=0.0001)
    assert spec_of(service)["stages"][0]["timeout"] == 1


class UnresolvableType(TypedMsgPackMixin):
    def forward(self, data: "Missing") -> Any:
        return data


def test_unresolvable_request_type_is_only_rejected_in_the_first_stage() -> None:
    disable_serving()
    service = Server()
    service.append_worker(UnresolvableType)
    with pytest.raises(NameError, match="Missing"):
        service.run()
    two_stages = Server()
    two_stages.append_worker(First)
    two_stages.append_worker(UnresolvableType)
    two_stages.run()


def test_class_that_cannot_be_imported_is_rejected() -> None:
    class Local(First):
        pass

    disable_serving()
    service = Server()
    service.append_worker(Local)
    with pytest.raises(SourceError, match="defined inside a function"):
        service.run()


def test_run_calls_the_native_server_and_returns(served_configs: list[dict[str, Any]]) -> None:
    service = Server()
    service.append_worker(First)
    assert service.run() is None
    (call,) = served_configs
    assert call["gateway"] == {
        "address": "0.0.0.0",
        "port": 0,
        "namespace": "mosec_service",
        "log_level": "info",
        "compression": False,
        "forward_grace": 10_000,
        "http_flags": [],
        "keys_file": None,
    }
    assert call["spec"]["stages"][0]["class"] == "First"


def test_run_exits_with_the_status_of_the_native_server(
    served_configs: list[dict[str, Any]], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(mosec._native, "serve", lambda _text, _stop: 3)
    service = Server()
    service.append_worker(First)
    with pytest.raises(SystemExit) as exit_:
        service.run()
    assert exit_.value.code == 3


def test_booleans_are_converted_to_integers(served_configs: list[dict[str, Any]]) -> None:
    service = Server()
    service.append_worker(First, num=True, max_batch_size=True)
    service.run()
    stage = served_configs[0]["spec"]["stages"][0]
    assert type(stage["replicas"]) is type(stage["max_batch_size"]) is int


def test_inspection_terminates_daemons() -> None:
    disable_serving()
    service = Server()
    service.append_worker(First)
    never_started = multiprocessing.Process()
    with subprocess.Popen([sys.executable, "-c", "input()"], stdin=subprocess.PIPE) as helper:
        service.register_daemon("helper", helper)
        service.register_daemon("another", never_started)
        service.run()
        assert helper.wait(60) < 0


@pytest.mark.parametrize("exists", [False, True])
def test_working_directory_exists_while_the_server_runs(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, served_configs: list[dict[str, Any]], exists: bool
) -> None:
    directory = tmp_path / "a" / "b"
    if exists:
        directory.mkdir(parents=True)
        (directory / "mine").touch()
    monkeypatch.setattr(sys, "argv", ["server.py", "--port", "0", "--path", str(directory)])
    seen = []
    monkeypatch.setattr(mosec._native, "serve", lambda _text, _stop: seen.append(directory.is_dir()) or 0)
    service = Server()
    service.append_worker(First)
    service.run()
    assert seen == [True]
    assert directory.exists() is exists and (not exists or (directory / "mine").exists())


def test_worker_process_does_not_start_a_server(monkeypatch: pytest.MonkeyPatch) -> None:
    server.in_worker = True
    service = Server()
    service.append_worker(First)
    monkeypatch.setattr(service, "_spec", lambda: pytest.fail("the worker would start a server"))
    service.run()


def test_stages_with_the_same_models_form_one_route() -> None:
    service = Server()
    service.append_worker(First, route="/v1/x", models=["a", "b"])
    service.append_worker(First, route="/v1/x", models="other", public=True)
    service.append_worker(Last, route="/v1/x", models=("b", "a"))
    for models in [[], ["a"], ["b", "c"]]:
        with pytest.raises(ValueError, match="pass the same `models` for each stage"):
            service.append_worker(Last, route="/v1/x", models=models)
    with pytest.raises(TypeError, match=r"as models, found \[7\]"):
        service.append_worker(Last, route="/v1/x", models=[7])
    assert service._spec()["routes"] == [
        {"path": "/v1/x", "models": ["a", "b"], "stages": [0, 1]},
        {"path": "/v1/x", "models": ["other"], "stages": [2], "public": True},
    ]
