"""A model that loads and warms up until files in the directory `GATES` exist. It locks its GPU."""

import fcntl
import os
import sys
import time
from pathlib import Path

import mosec

GATES = Path(os.environ.get("GATES", ""))


def wait_for(name):
    while not (GATES / name).exists():
        time.sleep(0.02)


class Model(mosec.Worker):
    example = "example"

    def __init__(self):
        self.version = os.environ["VERSION"]
        self.gpu = (GATES / f"gpu-{os.environ.get('CUDA_VISIBLE_DEVICES')}").open("w")
        fcntl.flock(self.gpu, fcntl.LOCK_EX | fcntl.LOCK_NB)
        print("\rshards: 1/6\rshards: 2/6", end="", file=sys.stderr, flush=True)
        wait_for(f"loaded-{self.version}")
        if self.version == "broken":
            raise ValueError("these weights do not fit")

    def forward(self, data):
        wait_for("warm")
        return self.version


class Decode(mosec.Worker):
    def forward(self, data):
        return data
