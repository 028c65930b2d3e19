"""Serves the model `bench`: an echo, or the ONNX file in BENCH_ONNX."""

import os
from typing import Any

from mosec import Server, Worker
from mosec.mixin import TensorMixin
from mosec.workers import Onnx


class Echo(TensorMixin, Worker):
    inputs = {"x": ("FP32", [-1, -1])}
    outputs = {"y": ("FP32", [-1, -1])}

    def forward(self, data: Any) -> Any:
        return {"y": data["x"]}


if __name__ == "__main__":
    file = os.environ.get("BENCH_ONNX")
    server = Server(timeout="1m")
    server.append_worker(
        Onnx if file else Echo,
        args={"file": file} if file else None,
        env=[{"OMP_NUM_THREADS": os.environ.get("BENCH_THREADS", "1")}],
        route="/v2/models/bench",
        protocol="open_inference",
        max_batch_size=int(os.environ.get("BENCH_BATCH_SIZE", "1")),
        batching="adaptive",
    )
    server.run()
