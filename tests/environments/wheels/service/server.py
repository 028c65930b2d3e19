"""A service that uses the native parts of a worker: shared memory between stages, the JSON encoder, and streams."""

import os
from collections.abc import Iterator
from typing import Any

from mosec import Runtime, Server, Worker


class Reverse(Worker):
    def forward(self, data: Any) -> Any:
        return data[::-1]


class Sign(Worker):
    def forward(self, data: Any) -> Any:
        return [{"value": value, "pid": os.getpid()} for value in data]


class Words(Worker):
    def forward(self, data: Any) -> Iterator[str]:
        yield from data.split()


if __name__ == "__main__":
    server = Server()
    stages = [Runtime(Reverse, timeout=120), Runtime(Sign, max_batch_size=4, timeout=120)]
    server.register_runtime({"/reverse": stages, "/words": [Runtime(Words, timeout=120)]})
    server.run()
