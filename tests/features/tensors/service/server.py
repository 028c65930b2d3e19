"""The models of tests/features/tensors."""

import os
import time
from pathlib import Path

import numpy as np
from signatures import BATCH_SIZES, signature

from mosec import Server, Worker
from mosec.mixin import TensorMixin


class Echo(TensorMixin, Worker):
    inputs = {"x": ("FP32", [-1, -1])}
    outputs = {"y": ("FP32", [-1, -1])}

    def forward(self, tensors):
        return {"y": tensors["x"]}


class Mirror(TensorMixin, Worker):
    """Reverses the last axis, so that a wrong layout of the inputs changes the outputs."""

    def __init__(self, model):
        self.inputs, self.outputs = signature(model, "x"), signature(model, "y")

    def forward(self, tensors):
        return {f"y{name[1:]}": array[..., ::-1] for name, array in tensors.items()}


class Scale(TensorMixin, Worker):
    """Multiplies by the parameter `factor`. `call` is the number of rows that `forward` has received."""

    inputs = {"numbers": ("INT64", [-1, -1])}
    outputs = {"scaled": ("INT64", [-1, -1]), "total": ("INT64", [-1]), "call": ("INT64", [-1])}

    def forward(self, tensors, ctx):
        numbers, parameters = tensors["numbers"], ctx[0].parameters
        scaled = numbers * parameters.get("factor", 1)
        if "hang_once" in parameters and not (marker := Path(parameters["hang_once"])).exists():
            marker.write_text(f"{os.getpid()} {os.getppid()}")
            time.sleep(600)
        match parameters.get("fault"):
            case "type":
                scaled = scaled + 0.5
            case "fewer rows":
                scaled = scaled[1:]
            case "more rows":
                scaled = np.vstack([scaled, scaled])
        return {"scaled": scaled, "total": numbers.sum(axis=1), "call": np.full(len(numbers), len(numbers))}


class Ensemble(TensorMixin, Worker):
    inputs = {"texts": ("BYTES", [-1])}
    outputs = {"total": ("INT64", [-1])}

    def __init__(self, scale):
        self.scale = scale

    async def forward(self, tensors):
        return await self.scale({"numbers": np.int64([text.split() for text in tensors["texts"]])})


if __name__ == "__main__":
    server = Server(pipeline="tensors", timeout="2m")

    def add(name, worker, **settings):
        route = f"/v2/models/{name}"
        return server.append_worker(worker, name=name, route=route, protocol="open_inference", **settings)

    add("echo", Echo, max_batch_size=32, batching="adaptive")
    scale = add("scale", Scale, max_batch_size=16)
    add("ensemble", Ensemble, calls={"scale": scale})
    # Each request waits for a second one.
    add("pairs", Scale, max_batch_size=2, max_wait="30s")
    for model, size in BATCH_SIZES.items():
        add(model, Mirror, args={"model": model}, max_batch_size=size)
    server.run()
