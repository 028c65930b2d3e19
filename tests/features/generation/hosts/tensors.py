"""A worker for the Open Inference Protocol."""

from mosec import Worker
from mosec.mixin import TensorMixin


class Same(TensorMixin, Worker):
    inputs = outputs = {"x": ("FP32", [-1])}  # noqa: RUF012

    def forward(self, tensors):
        return tensors
