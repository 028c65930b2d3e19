"""Pipelines for `--dry-run`. `--pipeline` selects one."""

import argparse
import os
import sys
import threading
import types
from typing import Any

from mosec import Runtime, Server, Worker


class AddOne(Worker):
    example = {"n": 3}

    def forward(self, data: Any) -> Any:
        # This thread keeps the process alive, because MOSEC reports an error if a stage exits before later ones.
        threading.Timer(1, lambda: None).start()
        return data["n"] + 1


class Batched(Worker):
    def forward(self, data: list[Any]) -> list[Any]:
        return [{"doubled": 2 * item} for item in data]


class ManyExamples(AddOne):
    multi_examples = [{"n": 5}, {"n": 6}]


class NoExample(AddOne):
    example = None


class InstanceExample(AddOne):
    example = None

    def __init__(self) -> None:
        self.example = {"n": 8}


class FailsInForward(AddOne):
    def forward(self, data: Any) -> Any:
        raise ValueError("not today")


class RaisesInInit(AddOne):
    def __init__(self) -> None:
        raise RuntimeError("no model")


class ExitsInInit(AddOne):
    def __init__(self) -> None:
        sys.exit(7)


class Environment(AddOne):
    """Returns the value of an environment variable."""

    def forward(self, data: Any) -> Any:
        return os.environ["COMPAT_ENV"]


class UnpicklableExample(AddOne):
    """Has an example that cannot be pickled, like MOSEC's own `echo.py`."""

    example = types.MappingProxyType({"n": 2})


class NotJsonSerializable(AddOne):
    """Returns a set, which JSON cannot represent, to the next stage."""

    def forward(self, data: Any) -> Any:
        return {1, 2}


class Length(Worker):
    def forward(self, data: Any) -> Any:
        return len(data)


PIPELINES: dict[str, list[type[Worker]]] = {
    "one": [AddOne],
    "two": [AddOne, Batched],
    "many": [ManyExamples],
    "none": [NoExample],
    "instance": [InstanceExample],
    "fails": [FailsInForward],
    "second stage fails": [AddOne, FailsInForward],
    "raises in init": [RaisesInInit],
    "not JSON": [NotJsonSerializable, Length],
    "exits in init": [ExitsInInit],
    "unpicklable example": [UnpicklableExample],
}

if __name__ == "__main__":
    parser = argparse.ArgumentParser()
    parser.add_argument("--pipeline", default="one")
    args, _ = parser.parse_known_args()
    server = Server()
    if args.pipeline == "routes":
        server.register_runtime({"/one": [Runtime(AddOne)], "/two": [Runtime(ManyExamples), Runtime(Batched, 1, 4)]})
    elif args.pipeline == "environment":
        server.append_worker(Environment, num=2, env=[{"COMPAT_ENV": "a" * 10}, {"COMPAT_ENV": "b" * 20}])
    for stage in PIPELINES.get(args.pipeline, []):
        server.append_worker(stage, max_batch_size=4 if stage is Batched else 1, max_wait_time=10)
    server.run()
