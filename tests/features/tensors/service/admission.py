"""A model that reports the facts of its request. Its input says what it does."""

import json
import os
import time
from pathlib import Path

import numpy as np

from mosec import HTTPError, Server, Worker
from mosec.mixin import TensorMixin


class Probe(TensorMixin, Worker):
    inputs = {"order": ("BYTES", [1])}
    outputs = {"facts": ("BYTES", [1])}

    def forward(self, tensors, ctx):
        order = json.loads(tensors["order"][0])
        if "status" in order:
            raise HTTPError(order["status"], order["text"])
        if "hold" in order and order.get("except", "") != os.environ.get("REVISION"):
            Path(order["hold"], "started").touch()
            while not ctx.cancelled():
                time.sleep(0.01)
            Path(order["hold"], "cancelled").touch()
        facts = {"revision": os.environ.get("REVISION"), "remaining": ctx.remaining(), "trace": ctx.traceparent}
        return {"facts": np.array([json.dumps(facts).encode()], object)}


class Plain(Worker):
    def forward(self, data):
        return data


if __name__ == "__main__":
    server = Server()
    server.append_worker(Probe, route="/v2/models/probe", protocol="open_inference")
    server.append_worker(Plain, route=["/own.Service/Method", "/v2/health/live"], methods=["POST"])
    server.run()
