"""Services for different tests of start and shutdown. `--scenario` selects one."""

import argparse
import multiprocessing
import os
import subprocess
import sys
import time
from typing import Any

from actor import wait_for
from common import write_note

from mosec import Server, Worker


class Slow(Worker):
    """Waits for the test while it starts and while it warms up."""

    example = {"an": "example"}

    def __init__(self) -> None:
        write_note("init", str(self.worker_id))
        wait_for("may load")

    def forward(self, data: Any) -> Any:
        if data == self.example:
            write_note("warm", f"{self.stage} {self.worker_id}")
            wait_for("may warm up")
        return data


class RaisesInInit(Worker):
    """Raises an error when it starts."""

    def __init__(self) -> None:
        write_note("init", "failed")
        raise RuntimeError("no model here")

    def forward(self, data: Any) -> Any:
        return data


class ExitsInInit(RaisesInInit):
    """Exits with an exit code when it starts."""

    def __init__(self) -> None:
        sys.exit(7)


class RepeatedlyFails(Worker):
    """With two workers, the second fails all its starts, but only after the service is ready."""

    def __init__(self) -> None:
        if os.environ["COMPAT_ENV"] == "starts":
            return
        wait_for("may fail")
        write_note("starts", str(time.monotonic()))
        raise RuntimeError("no model here")

    def forward(self, data: Any) -> Any:
        return data


class HalfOfWorkersFail(Worker):
    """With two workers, the second fails all its starts while the first is still starting."""

    def __init__(self) -> None:
        if os.environ["COMPAT_ENV"] == "fails":
            write_note("starts", "x")
            raise RuntimeError("no model here")
        wait_for("may load")

    def forward(self, data: Any) -> Any:
        return data


class OneExample(Worker):
    example = {"n": 1}

    def forward(self, data: Any) -> Any:
        write_note("examples", f"one {data}")
        return data


class ManyExamples(Worker):
    example = "ignored"
    multi_examples = ["a", "b"]

    def forward(self, data: Any) -> Any:
        write_note("examples", f"many {data}")
        return data


class BatchExample(Worker):
    example = [1, 2]

    def forward(self, data: list[Any]) -> list[Any]:
        write_note("examples", f"batch {data}")
        return data


class FalsyExample(Worker):
    example = 0

    def forward(self, data: Any) -> Any:
        write_note("examples", f"falsy {data}")
        return data


class InstanceExample(Worker):
    def __init__(self) -> None:
        self.example = "of the instance"

    def forward(self, data: Any) -> Any:
        write_note("examples", f"instance {data}")
        return data


class FailingExample(Worker):
    example = "fails"

    def forward(self, data: Any) -> Any:
        if data == self.example:
            write_note("examples", f"failing {data}")
            raise ValueError("warm-up fails")
        return data


class FirstStage(Worker):
    def __init__(self) -> None:
        self.value_in_init = os.environ.get("COMPAT_ENV")

    def forward(self, data: Any) -> Any:
        time.sleep(0.2)
        return [self.worker_id, self.value_in_init, os.environ.get("COMPAT_ENV")]


class SecondStage(Worker):
    def forward(self, data: Any) -> Any:
        return [*data, os.environ.get("COMPAT_ENV")]


def run_daemon() -> None:
    """Runs until the test calls `Service.release("daemon may end")`."""
    wait_for("daemon may end")


EXAMPLES = (OneExample, ManyExamples, BatchExample, FalsyExample, InstanceExample, FailingExample)

if __name__ == "__main__":
    parser = argparse.ArgumentParser()
    parser.add_argument("--scenario", default="slow")
    parser.add_argument("--fork", action="store_true")
    args, _ = parser.parse_known_args()
    server = Server()
    if args.scenario == "slow":
        server.append_worker(Slow)
    elif args.scenario == "raises in init":
        server.append_worker(RaisesInInit)
    elif args.scenario == "exits in init":
        server.append_worker(ExitsInInit)
    elif args.scenario == "examples":
        for worker in EXAMPLES:
            server.append_worker(worker, max_batch_size=2 if worker is BatchExample else 1, max_wait_time=10)
    elif args.scenario == "env":
        environments = [{"COMPAT_ENV": "a"}, {"COMPAT_ENV": "b"}]
        server.append_worker(FirstStage, num=2, env=environments, start_method="fork" if args.fork else "spawn")
        server.append_worker(SecondStage)
    elif args.scenario in ("repeatedly fails", "half of workers fail"):
        worker = {"repeatedly fails": RepeatedlyFails, "half of workers fail": HalfOfWorkersFail}[args.scenario]
        server.append_worker(worker, num=2, env=[{"COMPAT_ENV": "starts"}, {"COMPAT_ENV": "fails"}])
    elif args.scenario == "process":
        server.append_worker(SecondStage)
        process = multiprocessing.Process(target=run_daemon, daemon=True)
        process.start()
        server.register_daemon("helper", process)
    elif args.scenario == "popen":
        server.append_worker(SecondStage)
        command = [sys.executable, "-c", "import lifecycle; lifecycle.run_daemon()"]
        server.register_daemon("helper", subprocess.Popen(command))
    server.run()
    print("run() has returned", flush=True)
