"""Workers whose starts and responses a test controls with files in a directory."""

import asyncio
import fcntl
import os
import time
from pathlib import Path

from mosec import Worker


def wait_while(path):
    while path.exists():
        time.sleep(0.01)


class Model(Worker):
    def __init__(self, directory):
        self.directory = Path(directory)
        if (self.directory / "broken").exists():
            raise RuntimeError("the weights are missing")
        # Each lock lasts until the process ends, like the memory of a real GPU.
        for gpu in filter(None, os.environ.get("CUDA_VISIBLE_DEVICES", "").split(",")):
            try:
                fcntl.flock(os.open(self.directory / f"gpu-{gpu}", os.O_CREAT), fcntl.LOCK_EX | fcntl.LOCK_NB)
            except BlockingIOError:
                (self.directory / "used-twice").touch()
        wait_while(self.directory / "loading")

    def forward(self, data):
        time.sleep(data.get("sleep", 0))
        return {**data, "pid": os.getpid()}


class Stream(Model):
    async def forward(self, data):
        yield "first"
        await asyncio.to_thread(wait_while, self.directory / "streaming")
        yield "last"
