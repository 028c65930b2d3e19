"""Hot path. Joins the rows of requests for `forward`, and gives each request its rows of the outputs."""

import asyncio
from typing import Any

import numpy as np

from mosec._batching.forward import Forward
from mosec._tensors.requests import Decoder, Request
from mosec._tensors.signature import Array, Arrays, Signature, checked_arrays
from mosec.context import Context
from mosec.errors import ServerError
from mosec.worker import Worker


class TensorForward(Forward):
    def __init__(self, worker: Worker, runner: asyncio.Runner | None = None) -> None:
        super().__init__(worker, runner)
        for name in ("deserialize", "split_request", "max_batch_cost"):
            if getattr(type(worker), name, None) is not getattr(Worker, name, None):
                raise TypeError(f"{type(worker).__qualname__}.{name} has no effect with TensorMixin: remove it")
        self.signature = Signature(worker)
        self.decoder = Decoder(self.signature, worker.max_request_items)

    def call(self, data: Any, ctx: Any = None) -> Any:
        """Takes a `Request` and returns it with its outputs. If the stage batches, both are lists."""
        requests: list[Request] = data if self._batching else [data]
        if self.takes_context:
            contexts = ctx if self._batching else [ctx]
            of_rows = []
            for context, request in zip(contexts, requests, strict=True):
                context._parameters = request.head.parameters
                of_rows += [context] * request.rows
            ctx = of_rows if self._batching else ctx
        inputs = {name: self._join([request.arrays[name] for request in requests]) for name in self.signature.inputs}
        outputs = checked_arrays(self.signature.outputs, super().call(inputs, ctx), ServerError)
        return _divide(requests, outputs) if self._batching else (data, outputs)

    def warm_up(self, example: Any) -> None:
        for request in self.decoder.from_arrays(example).slices(self.signature.max_rows):
            context = Context()
            context._batch_key = self.keys.of(request.arrays, context).value if self.keys.methods else None
            self.call(*(([request], [context]) if self._batching else (request, context)))

    def _join(self, arrays: list[Array]) -> Array:
        """Makes the only copy of an input. It is aligned, and user code may keep and modify it."""
        if len(arrays) > 1:
            return np.ascontiguousarray(np.concatenate(arrays))
        if not (self._worker.zero_copy and arrays[0].flags.aligned):
            return arrays[0].copy()
        view = arrays[0].view()
        view.flags.writeable = False
        return view


def _divide(requests: list[Request], outputs: Arrays) -> list[tuple[Request, Arrays]]:
    results, end = [], 0
    for request in requests:
        start, end, own = end, end + request.rows, {}
        for name, array in outputs.items():
            # The results of a slice outlive the next call, for which a model may use the same memory.
            own[name] = array[start:end] if request.rows == request.head.rows else array[start:end].copy()
        results.append((request, own))
    for name, array in outputs.items():
        if len(array) != end:
            raise ServerError(f"expected {end} rows for output {name!r} as in the inputs, found {len(array)}")
    return results
