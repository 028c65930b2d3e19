"""A worker that prints each request, and crashes if a request contains `"crash": true`."""

import os
import signal
import sys

from mosec import Worker


class LoggingWorker(Worker):
    def __init__(self):
        print("loading a model")

    def forward(self, data):
        print(f"received {data['text']}")
        if data.get("crash"):
            print("simulated crash", file=sys.stderr)
            os.kill(os.getpid(), signal.SIGKILL)
        return data
