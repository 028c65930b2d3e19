"""A worker that performs the actions in a request, such as `{"sleep": 1}`. Options configure the service."""

import argparse
import collections
import contextlib
import os
import signal
import sys
import threading
import time
from http import HTTPMethod, HTTPStatus
from typing import Any

from common import make_error, write_note

from mosec import Runtime, Server, Worker


class Actor(Worker):
    """Performs the actions in a JSON object. Returns any other request unchanged."""

    def deserialize(self, data: Any) -> Any:
        request = super().deserialize(data)
        if isinstance(request, dict) and "decode" in request:
            raise make_error(*request["decode"])
        if isinstance(request, dict) and "decode slowly" in request:
            time.sleep(request["decode slowly"])
        if isinstance(request, dict) and "about" in request:
            request["data"] = [type(data).__name__, len(data), bytes(data[:8]).decode()]
        return request

    def forward(self, data: Any) -> Any:
        if self.max_batch_size == 1:
            return self.perform(data)
        write_note("batches", str(len(data)))
        results = [self.perform(item) for item in data]
        return convert_results(data[0].get("result") if isinstance(data[0], dict) else None, results)

    def perform(self, request: Any) -> Any:
        if not isinstance(request, dict):
            return request
        if "note" in request:
            write_note("started", request["note"])
        if "sleep" in request:
            time.sleep(request["sleep"])
        if "sleep despite errors" in request:
            with contextlib.suppress(Exception):
                time.sleep(request["sleep despite errors"])
        if "wait for" in request:
            wait_for(request["wait for"])
        if "forward" in request:
            raise make_error(*request["forward"])
        if "return error" in request:
            return make_error(*request["return error"])
        if "object" in request:
            return object()
        if "subclasses" in request:
            import numpy as np

            pair = collections.namedtuple("Pair", "left right")(np.float64(0.1), np.str_("é"))
            return collections.OrderedDict({HTTPStatus.OK: pair, np.float64(0.5): [HTTPMethod.GET, float("nan")]})
        if "kill" in request:
            os.kill(os.getpid(), signal.Signals[request["kill"]])
        if "exit" in request:
            os._exit(request["exit"])
        if "about" in request:
            return self.describe(request["data"])
        return request

    def describe(self, data: list[Any]) -> dict[str, Any]:
        return {
            "data": data,
            "stage": self.stage,
            "worker_id": self.worker_id,
            "max_batch_size": self.max_batch_size,
            "mime": self.resp_mime_type,
            "in the main thread": threading.current_thread() is threading.main_thread(),
            "module": type(self).__module__,
            "name": __name__,
            # The worker responds only if these signals have no effect.
            "after signals": [signal.raise_signal(number) for number in (signal.SIGTERM, signal.SIGINT)],
            "last argument": sys.argv[-1],
            "working directory": os.path.basename(os.getcwd()),
        }

    def serialize(self, data: Any) -> Any:
        if not isinstance(data, dict):
            return super().serialize(data)
        if "encode" in data:
            raise make_error(*data["encode"])
        if "as" in data:
            return convert_payload(data["as"], data.get("text", "").encode() * data.get("times", 1))
        if "encode slowly" in data:
            time.sleep(data["encode slowly"])
        return super().serialize(data)


class Second(Worker):
    """The second stage, which can also wait."""

    def forward(self, data: Any) -> Any:
        if isinstance(data, dict) and "second stage waits for" in data:
            write_note("second", "x")
            wait_for(data["second stage waits for"])
        return data


class SlowWarmUp(Actor):
    """Needs a second to warm up."""

    example = {"sleep": 1}


def convert_payload(kind: str, text: bytes) -> Any:
    """Returns the payload as the requested type."""
    return {
        "bytes": text,
        "bytearray": bytearray(text),
        "memoryview": memoryview(text),
        "str": text.decode(),
        "none": None,
        "number": 7,
    }[kind]


def convert_results(kind: str | None, results: list[Any]) -> Any:
    """Returns the results of a batch as the type that its first request names."""
    if kind == "short":
        return results[:-1]
    if kind == "long":
        return [*results, 1]
    if kind == "tuple":
        return tuple(results)
    if kind == "array":
        import numpy as np  # only here, because NumPy doubles the start time of a process

        return np.arange(len(results)).astype(object)
    if kind == "values":
        return dict(enumerate(results)).values()
    if kind == "columns":
        return {f"column {number}": results for number in range(len(results))}
    if kind == "generator":
        return (item for item in results)
    if kind == "none":
        return None
    return results


def wait_for(name: str) -> None:
    """Waits until the test has created a file with `Service.release`."""
    while not os.path.exists(os.path.join(os.environ["COMPAT_DIRECTORY"], name)):
        time.sleep(0.01)


if __name__ == "__main__":
    parser = argparse.ArgumentParser()
    parser.add_argument("--batch", type=int, default=1)
    parser.add_argument("--window", type=int, default=0)
    parser.add_argument("--workers", type=int, default=1)
    parser.add_argument("--worker-timeout", type=float, default=0)
    for name in ("fork", "registered", "second", "warm"):
        parser.add_argument(f"--{name}", action="store_true")
    args, _ = parser.parse_known_args()

    server = Server()
    settings = {
        "num": args.workers,
        "max_batch_size": args.batch,
        "max_wait_time": args.window,
        "timeout": args.worker_timeout,
        "start_method": "fork" if args.fork else "spawn",
    }
    if args.registered:
        server.register_runtime({"/inference": [Runtime(Actor, **settings)]})
    else:
        server.append_worker(SlowWarmUp if args.warm else Actor, **settings)
    if args.second:
        server.append_worker(Second)
    server.run()
