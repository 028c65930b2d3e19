"""The model that both servers of compare.py run. It sleeps, as a stand-in for work on a GPU."""

import os
import threading
import time
from pathlib import Path

from mosec import Worker

LOAD_SECONDS = 2.0
REQUEST_SECONDS = 0.2


class Model(Worker):
    def __init__(self, registry: str) -> None:
        """`registry`: directory in which each replica creates a file, named after its process ID."""
        Path(registry, str(os.getpid())).touch()
        self._gpu = threading.Lock()
        time.sleep(LOAD_SECONDS)

    def forward(self, data: dict[str, int]) -> dict[str, int]:
        with self._gpu:
            time.sleep(REQUEST_SECONDS)
        return {"number": data["number"], "pid": os.getpid()}


def count_replicas(registry: Path) -> int:
    """Returns the number of processes that have begun to load the model and have not exited."""
    for file in list(registry.iterdir()):
        if not Path("/proc", file.name).exists():
            file.unlink()
    return len(list(registry.iterdir()))
