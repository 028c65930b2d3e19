"""Workers for test_tensor_services.py."""

import numpy as np

from mosec import Worker
from mosec.mixin import TensorMixin


class Scale(TensorMixin, Worker):
    def __init__(self):
        self.inputs = self.outputs = {"x": ("FP32", [-1, -1])}
        self.example = {"x": np.ones((5, 1), np.float32)}

    def forward(self, tensors: dict, ctx):
        tensors["x"] *= ctx[0].parameters.get("factor", 2)
        return tensors


class Caller(Worker):
    def __init__(self, scale):
        self.scale = scale

    async def forward(self, rows):
        return await self.scale({"x": np.float32(rows)})


class Ensemble(TensorMixin, Worker):
    def __init__(self, scale):
        self.inputs, self.outputs = {"x": ("BYTES", [-1])}, {"y": ("FP32", [-1, 1])}
        self.scale, self.example = scale, {"x": ["a"]}

    async def forward(self, tensors, ctx):
        scaled = await self.scale({"x": np.float32([[len(text)] for text in tensors["x"]])})
        return {"y": scaled["x"] + ctx.parameters.get("offset", 0)}


class Outer(Ensemble):
    async def forward(self, tensors):
        return await self.scale(tensors)


class Plain(Worker):
    def forward(self, data):
        return data
