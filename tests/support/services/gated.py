"""A worker that starts only while a file does not exist, and returns the request."""

import os
import time

from mosec import Worker


class Gated(Worker):
    def __init__(self) -> None:
        while os.path.exists(os.environ["GATE"]):
            time.sleep(0.02)

    def forward(self, data: dict[str, float]) -> dict[str, float]:
        time.sleep(0.03)  # keeps a request of a paced load in flight
        return data
