"""Event streams of a single stage, and of pipelines with two stages. A request is a list of steps for `Stream`."""

import argparse
import os
import threading
import time
from typing import Any

from actor import wait_for
from common import make_error, write_note

from mosec import Runtime, Server, SSEWorker, Worker


class PassThrough(Worker):
    """Returns its requests unchanged, but raises an error if a request is a string."""

    def forward(self, data: Any) -> Any:
        if isinstance(data, str):
            raise make_error("ValidationError", data)
        return data


class Stream(SSEWorker):
    """Runs the steps of its request in order, such as `[{"send": "text"}, {"sleep": 1}, {"raise": ["KeyError", "x"]}]`.

    `{"send": "x", "repeat": 3, "times": 2}` sends the event "xxx" twice.
    """

    def forward(self, data: Any) -> Any:
        if self.max_batch_size == 1:
            return self.run(data, 0)
        write_note("batches", str(len(data)))
        return [self.run(steps, index) for index, steps in enumerate(data)]

    def run(self, steps: list[dict[str, Any]], index: int) -> Any:
        result: Any = "done"
        for step in steps:
            for _ in range(step.get("times", 1) if "send" in step else 0):
                self.send_stream_event(step["send"] * step.get("repeat", 1), index=step.get("index", index))
            if "thread" in step:
                thread = threading.Thread(target=self.run, args=(step["thread"], index))
                thread.start()
                thread.join()
            if "exit" in step:
                os._exit(step["exit"])
            if "sleep" in step:
                time.sleep(step["sleep"])
            if "note" in step:
                write_note("steps", step["note"])
            if "wait for" in step:
                wait_for(step["wait for"])
            if "raise" in step:
                raise make_error(*step["raise"])
            if "return" in step:
                result = {"none": None, "object": object(), "text": "text"}[step["return"]]
        return result


class SendsInInit(SSEWorker):
    """Tries to send an event before there is a request."""

    def __init__(self) -> None:
        super().__init__()
        try:
            self.send_stream_event("early")
        except (AttributeError, RuntimeError) as error:
            write_note("init-error", type(error).__name__)

    def forward(self, data: Any) -> Any:
        return data


class SendsInEarlierStage(SSEWorker):
    """Sends an event although it is not the last stage."""

    def forward(self, data: Any) -> Any:
        self.send_stream_event("dropped event")
        return data


if __name__ == "__main__":
    parser = argparse.ArgumentParser()
    parser.add_argument("--batch", type=int, default=1)
    parser.add_argument("--window", type=int, default=300)
    parser.add_argument("--worker-timeout", type=float, default=0)
    parser.add_argument("--workers", type=int, default=1)
    parser.add_argument("--chained", action="store_true")
    args, _ = parser.parse_known_args()

    server = Server()
    stream = Runtime(
        Stream, num=args.workers, max_batch_size=args.batch, max_wait_time=args.window, timeout=args.worker_timeout
    )
    routes = {"/inference": [stream]}
    if args.chained:
        routes = {
            "/inference": [Runtime(PassThrough), Runtime(Stream)],
            "/events-in-first-stage": [Runtime(SendsInEarlierStage), Runtime(PassThrough)],
            "/events-in-init": [Runtime(SendsInInit)],
        }
    server.register_runtime(routes)
    server.run()
