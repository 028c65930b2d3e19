"""Models that run until the test opens their gate, and stages in front of them."""

import os
import time
from pathlib import Path

from mosec import Worker


def wait_at(gate):
    """Adds a file with the ID of this process to a directory, and waits until the directory has the file `open`."""
    Path(gate, str(os.getpid())).touch()
    while not Path(gate, "open").exists():
        time.sleep(0.01)
    # Shorter batches would be prefetched.
    time.sleep(0.2)
    return os.getpid()


class Model(Worker):
    def forward(self, gate):
        return wait_at(gate)


class Generator(Worker):
    def forward(self, gate):
        yield wait_at(gate)


class Forward(Worker):
    def forward(self, gate):
        return gate


class Call(Worker):
    def __init__(self, model):
        self.model = model

    async def forward(self, gate):
        return await self.model(gate)
