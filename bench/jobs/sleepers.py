"""Serves the case of `sharing.py` that `case.json` describes. The model sleeps, and logs each of its batches."""

import json
import time
from pathlib import Path
from typing import Any

from mosec import Server, Worker

CASE = json.loads(Path(__file__).with_name("case.json").read_text())


class Prepare(Worker):
    def forward(self, kind: str) -> str:
        return kind


class Model(Worker):
    def forward(self, data: Any) -> Any:
        kinds, start = data if CASE["batch"] > 1 else [data], time.monotonic()
        costs = [CASE["job_factor"] if kind == "job" else 1 for kind in kinds]
        time.sleep(CASE["seconds"] * (sum(costs) / CASE["batch"] if CASE["grows"] else max(costs)))
        with Path(CASE["log"]).open("a") as log:
            log.write(f"{start} {time.monotonic()} {kinds.count('job')}\n")
        return data


if __name__ == "__main__":
    server = Server()
    if CASE["is_later"]:
        server.append_worker(Prepare)
    server.append_worker(Model, num=CASE["replicas"], max_batch_size=CASE["batch"], jobs=True)
    server.run()
