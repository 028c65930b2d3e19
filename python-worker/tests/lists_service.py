"""A worker with lists, as a first stage, a later stage and a callee. An item is the path of a file, or a fault."""

import os
import signal
import time
from pathlib import Path
from typing import Any

from mosec import Handle, Runtime, Server, Worker


class Lists(Worker):
    """Returns the number of each item's call. Calls are slow until the test creates the file `fast` beside the item."""

    calls = 0

    def split_request(self, items: Any) -> Any:
        return items

    def forward(self, items: list[str]) -> list[int]:
        self.calls += 1
        if "raise" in items:
            raise KeyError
        if "large" in items and len(items) > 1:
            raise MemoryError
        if "crash" in items:
            os._exit(1)
        if "hang" in items:
            signal.signal(signal.SIGALRM, signal.SIG_IGN)
            time.sleep(600)
        for path in {Path(item) for item in items if item.startswith("/")}:
            with path.open("ab") as file:
                file.write(b".")
            if not path.with_name("fast").exists():
                time.sleep(0.03)
        return [self.calls] * len(items)

    def join_results(self, items: Any, calls: list[int]) -> Any:
        return calls


class Pass(Worker):
    def forward(self, data: Any) -> Any:
        return data


class Caller(Worker):
    def __init__(self, lists: Handle) -> None:
        self.lists = lists

    async def forward(self, data: Any) -> Any:
        return await self.lists(data)


if __name__ == "__main__":
    server = Server()
    settings: Any = {"max_batch_size": 4, "timeout": int(os.environ.get("FORWARD_SECONDS", "60"))}
    settings["num"] = int(os.environ.get("WORKERS", "1"))
    settings["max_requests"] = int(os.environ.get("MAX_REQUESTS", "0"))
    lists = Runtime(Lists, delivery=os.environ.get("DELIVERY", "retry"), **settings)
    routes = {"/first": [lists]}
    if "ONE_STAGE" not in os.environ:
        caller = Runtime(Caller, calls={"lists": lists}, max_concurrency=128, timeout=60)
        routes |= {"/later": [Runtime(Pass), lists], "/callee": [caller]}
    server.register_runtime(routes)
    server.run()
