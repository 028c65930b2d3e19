"""Workers that fail to start in different ways, and one that starts."""

import os
import signal
import time

from mosec import Worker


class Echo(Worker):
    def forward(self, data):
        return data


class KilledAtStart(Worker):
    """Is killed by a signal."""

    def __init__(self):
        os.kill(os.getpid(), signal.SIGKILL)

    def forward(self, data):
        return data


class ExhaustsMemory(Worker):
    """Allocates memory until the kernel kills it. Stops at 2 GiB if there is no limit."""

    def __init__(self):
        self.weights = []
        while len(self.weights) < 128:
            self.weights.append(b"\x01" * (16 << 20))
        raise RuntimeError("the memory limit is not enforced")

    def forward(self, data):
        return data


class RaisesMemoryError(Worker):
    def __init__(self):
        self.weights = bytearray(1 << 60)

    def forward(self, data):
        return data


class HangsInWarmUp(Worker):
    """Has an example for which `forward` never returns."""

    example = {"id": 0}

    def forward(self, data):
        time.sleep(3600)
        return data
