"""Workers whose results tell the attempts of a job apart."""

import os
import time
import uuid
from pathlib import Path
from typing import Any

from mosec import Worker


class Held(Worker):
    """With a `gate`, each run adds its process to the file `runs` there, and waits for the file `open`."""

    def forward(self, data: dict[str, Any]) -> Any:
        if "error" in data:
            raise RuntimeError(data["error"])
        if "gate" not in data:
            return data
        runs = Path(data["gate"], "runs")
        run = len(runs.read_text().split()) + 1
        with runs.open("a") as file:
            file.write(f"{os.getpid()}\n")
        while runs.exists() and not runs.with_name("open").exists():
            time.sleep(0.01)
        runs.with_name("ended").touch()
        return {"run": run, "padding": os.urandom(data.get("bytes", 0) // 2).hex()}


class Square(Worker):
    def __init__(self) -> None:
        super().__init__()
        Path(os.environ["WORKERS"], str(os.getpid())).touch()

    def forward(self, numbers: list[int]) -> list[Any]:
        # Gives faults something to interrupt.
        time.sleep(0.1)
        return [{"square": number**2, "run": uuid.uuid4().hex} for number in numbers]
