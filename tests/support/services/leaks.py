"""A worker that leaks 512 KiB with each request, up to 400 MiB."""

import os
import time

from mosec import Worker


class Leaks(Worker):
    def __init__(self):
        self.leaked = []

    def forward(self, data):
        time.sleep(0.01)
        if len(self.leaked) < 800:
            self.leaked.append(b"\x01" * (1 << 19))
        return {**data, "process": os.getpid()}
