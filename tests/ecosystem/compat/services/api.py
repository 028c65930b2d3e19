"""Prints MOSEC's public names, signatures and defaults, and the errors for invalid arguments, as JSON."""

import importlib
import inspect
import json
import multiprocessing
import warnings
from collections.abc import Callable
from typing import Any

import mosec
from mosec import Runtime, Server, Worker

NAMES = {
    "mosec": ("__version__",),
    "mosec.coordinator": ("State",),
    "mosec.server": ("GUARD_CHECK_INTERVAL", "Server"),
    "mosec.protocol": ("HTTPStatusCode",),
    "mosec.errors": ("MosecError", "MosecTimeoutError", "ClientError", "ValidationError"),
    "mosec.runtime": ("Runtime",),
    "mosec.worker": ("Worker", "SSEWorker"),
    "mosec.mixin.msgpack_worker": ("MsgpackMixin",),
    "mosec.mixin.typed_worker": ("TypedMsgPackMixin",),
    "mosec.mixin.numbin_worker": ("NumBinIPCMixin",),
    "mosec.mixin.redis_worker": ("RedisShmIPCMixin",),
    "mosec.mixin.plasma_worker": ("PlasmaShmIPCMixin",),
    "mosec.mixin": ("MsgpackMixin", "TypedMsgPackMixin", "NumBinIPCMixin", "RedisShmIPCMixin", "PlasmaShmIPCMixin"),
    "mosec.log": ("get_logger",),
    "mosec.env": ("get_env_namespace",),
    "mosec.args": ("parse_arguments", "mosec_args"),
}


RESERVED = ("/", "/metrics", "/openapi", "/openapi/metadata.json", "/openapi/swagger", "/openapi/swagger/", "/a/b")


class First(Worker):
    def forward(self, data: Any) -> Any:
        return data


class WithoutForward(Worker):
    pass


def error_of(function: Callable[..., Any], *arguments: Any, **named: Any) -> str | None:
    """Calls a function. Returns its error as text, or `None` if it succeeds."""
    try:
        function(*arguments, **named)
    except Exception as error:
        # The text contains a set, whose order varies between runs.
        return f"{type(error).__name__}: {error}".replace("{'spawn', 'fork'}", "{'fork', 'spawn'}")
    return None


def append_worker(**named: Any) -> None:
    Server().append_worker(**{"worker": First, **named})


def create_runtime(**named: Any) -> None:
    Runtime(**{"worker": First, **named})


INVALID_ARGUMENTS: dict[str, dict[str, Any]] = {
    "num 0": {"num": 0},
    "num -1": {"num": -1},
    "num 1.5": {"num": 1.5},
    "num text": {"num": "1"},
    "batch 0": {"max_batch_size": 0},
    "batch text": {"max_batch_size": "1"},
    "wait -1": {"max_wait_time": -1},
    "wait 1.5": {"max_wait_time": 1.5},
    "timeout -1": {"timeout": -1},
    "timeout text": {"timeout": "1"},
    "timeout int": {"timeout": 3},
    "start method": {"start_method": "thread"},
    "forkserver": {"start_method": "forkserver"},
    "fork": {"start_method": "fork"},
    "env too short": {"num": 2, "env": [{}]},
    "env empty": {"env": []},
    "env of numbers": {"env": [{"A": 1}]},
    "env of numbers as keys": {"env": [{1: "a"}]},
    "env of text": {"env": ["A"]},
    "env one": {"env": [{"A": "a"}]},
    "not a worker": {"worker": int},
    "an instance": {"worker": First()},
    "a name": {"worker": "First"},
    "abstract": {"worker": WithoutForward},
}


def append_and_register() -> None:
    server = Server()
    server.append_worker(First)
    server.register_runtime({"/a": [Runtime(First)]})


def register(routes: dict[str, list[Runtime]]) -> None:
    Server().register_runtime(routes)


def register_twice() -> None:
    server = Server()
    server.register_runtime({"/a": [Runtime(First)]})
    server.register_runtime({"/b": [Runtime(First)]})


def register_and_append() -> None:
    server = Server()
    server.register_runtime({"/a": [Runtime(First)]})
    server.append_worker(First)
    server.append_worker(First, route="/a")


def register_daemon(name: Any, process: Any) -> None:
    Server().register_daemon(name, process)


def run_with_routes(*routes: str) -> None:
    server = Server()
    for route in routes:
        server.append_worker(First, route=route)
    server.run()


def main() -> None:
    shared = Runtime(First)
    # No server starts, because `run_with_routes` fails for all these routes.
    observations: dict[str, Any] = {
        "all": sorted(mosec.__all__),
        "bases": {name: base_classes(getattr(mosec, name)) for name in mosec.__all__},
        "append": {name: error_of(append_worker, **given) for name, given in INVALID_ARGUMENTS.items()},
        "runtime": {name: error_of(create_runtime, **given) for name, given in INVALID_ARGUMENTS.items()},
        "routes": {path: error_of(append_worker, route=path) for path in RESERVED},
        "register": {
            "after append": error_of(append_and_register),
            "reserved": error_of(register, {"/metrics": [Runtime(First)]}),
            "twice": error_of(register_twice),
            "and appended": error_of(register_and_append),
            "one runtime twice": error_of(register, {"/a": [shared, shared]}),
            "shared": error_of(register, {"/a": [shared], "/b": [shared]}),
        },
        "run": {
            "nothing": error_of(run_with_routes),
            "template": error_of(run_with_routes, "/v1/{x}"),
            "no slash": error_of(run_with_routes, "v1"),
        },
        "daemon": {
            "not a process": error_of(register_daemon, "x", 5),
            "number for a name": error_of(register_daemon, 5, multiprocessing.Process()),
            "process": error_of(register_daemon, "x", multiprocessing.Process()),
        },
        "logger": describe_logger(),
        "parameters": {
            name: parameters(name)
            for name in (
                "Server.append_worker",
                "Server.register_daemon",
                "Server.register_runtime",
                "Runtime.__init__",
                "SSEWorker.send_stream_event",
            )
        },
        "defaults": {
            "example": First.example,
            "multi_examples": list(First.multi_examples),
            "mime": First.resp_mime_type,
            "request mime": getattr(First, "req_mime_type", None),
            "worker_id": First().worker_id,
        },
        "codecs": check_codecs(First()),
    }
    for module, names in NAMES.items():
        for name in names:
            observations[f"{module}.{name}"] = error_of(import_name, module, name)
    observations["stage names"] = [Runtime(First).name.rpartition("_")[0], type(Runtime(First).name).__name__]
    print(json.dumps(observations))


def import_name(module: str, name: str) -> None:
    getattr(importlib.import_module(module), name)


def base_classes(value: Any) -> list[str]:
    return [base.__name__ for base in value.__mro__] if inspect.isclass(value) else []


def parameters(name: str) -> list[str]:
    """Returns the names of the parameters with their defaults."""
    owner, _, method = name.partition(".")
    function = getattr(getattr(mosec, owner, None), method, None)
    found = {} if function is None else inspect.signature(function).parameters
    return [name if item.default is item.empty else f"{name}={item.default!r}" for name, item in found.items()]


def describe_logger() -> dict[str, Any]:
    """Describes the logger for a service's own messages."""
    logger = mosec.get_logger()
    return {
        "name": logger.name,
        "level": logger.level,
        "propagates": logger.propagate,
        "handlers": len(logger.handlers),
        "the same again": mosec.get_logger() is logger,
    }


def check_codecs(worker: Worker) -> dict[str, Any]:
    return {
        "empty": worker.deserialize(b""),
        "bad": error_of(worker.deserialize, b"{"),
        "bad text": error_of(worker.deserialize, b"\xff"),
        "out": worker.serialize({"a": [1, {"b": None}], "\u00e9": float("inf")}).decode(),
        "not for JSON": error_of(worker.serialize, object()),
        "bytes": error_of(worker.serialize, b"a"),
        "between": worker.deserialize_ipc(bytearray(worker.serialize_ipc({"a": (1,)}))) == {"a": (1,)},
    }


if __name__ == "__main__":
    warnings.simplefilter("ignore")
    main()
