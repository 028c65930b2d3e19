"""Workers whose jobs run until the test creates a file."""

import os
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from mosec import Worker


class Held(Worker):
    def forward(self, data: str) -> Any:
        Path(f"{data}.started").touch()
        while not Path(data).exists():
            time.sleep(0.02)
        return {"version": os.environ.get("VERSION"), "store": os.environ.get("MOSEC_JOB_STORE")}


class Yields(Held):
    def forward(self, data: str) -> Iterator[Any]:
        yield super().forward(data)


class Echo(Worker):
    def forward(self, data: Any) -> Any:
        return data
