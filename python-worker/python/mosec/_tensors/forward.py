"""Hot path. Joins the rows of requests for `forward`, and gives each request its rows of the outputs."""

import asyncio
import functools
import json
from typing import Any

import numpy as np

from mosec import _facts
from mosec._batching.forward import Forward
from mosec._modes import dry_run
from mosec._tensors.requests import LENGTH_HEADER, Decoder, TensorRequest
from mosec._tensors.responses import model_name
from mosec._tensors.signature import Array, Arrays, Signature, checked_arrays
from mosec.context import Context, _parse_headers
from mosec.errors import ClientError, ServerError
from mosec.worker import Worker

# With this header, the gateway asks for the configuration instead of the metadata.
_CONFIG_HEADER = "mosec-model-config"


class TensorForward(Forward):
    def __init__(self, worker: Worker, runner: asyncio.Runner | None = None) -> None:
        super().__init__(worker, runner)
        for name in ("deserialize", "split_request", "max_batch_cost"):
            if getattr(type(worker), name, None) is not getattr(Worker, name, None):
                raise TypeError(f"{type(worker).__qualname__}.{name} has no effect with TensorMixin: remove it")
        self.signature = Signature(worker)
        self.decoder = Decoder(self.signature, worker.max_request_items)
        self._is_dry_run = dry_run.is_on()

    def decode_body(self, flags: int, header_lines: bytes, body: memoryview) -> TensorRequest | bytes:
        """Returns the response if the client asks for a description of the model."""
        if self._is_dry_run:
            return self.decoder.from_example(self._worker.deserialize(body))
        json_bytes, describe = _read_headers(header_lines)
        if describe:
            return json.dumps(describe(self.signature, model_name(flags))).encode()
        return self.decoder.from_body(body, json_bytes or len(body))

    def call(self, data: Any, ctx: Any = None) -> Any:
        """Takes a `TensorRequest` and returns it with its outputs. If the stage batches, both are lists."""
        requests: list[TensorRequest] = data if self._batching else [data]
        if self.takes_context:
            contexts = ctx if self._batching else [ctx]
            of_rows = []
            for context, request in zip(contexts, requests, strict=True):
                context._parameters = request.head.parameters
                of_rows += [context] * request.rows
            ctx = of_rows if self._batching else ctx
        outputs = checked_arrays(self.signature.outputs, super().call(self.inputs_of(requests), ctx), ServerError)
        return _divide(requests, outputs) if self._batching else (data, outputs)

    def warm_up(self, example: Any) -> None:
        for request in self.decoder.from_arrays(example).slices(self.signature.max_rows):
            context = Context()
            context._batch_key = self.keys.of(request.arrays, context).value if self.keys.methods else None
            self.call(*(([request], [context]) if self._batching else (request, context)))

    def inputs_of(self, requests: list[TensorRequest]) -> Arrays:
        return {name: self._join([request.arrays[name] for request in requests]) for name in self.signature.inputs}

    def _join(self, arrays: list[Array]) -> Array:
        """Makes the only copy of an input. It is aligned, and user code may keep and modify it."""
        if len(arrays) > 1:
            return np.ascontiguousarray(np.concatenate(arrays))
        if not (self._worker.zero_copy and arrays[0].flags.aligned):
            return arrays[0].copy()
        view = arrays[0].view()
        view.flags.writeable = False
        return view


@functools.lru_cache(64)
def _read_headers(lines: bytes) -> tuple[int, Any]:
    """Returns the length of the JSON or zero, and for a `GET` the method of `Signature` that answers it."""
    headers = _parse_headers(lines, (_CONFIG_HEADER, LENGTH_HEADER))
    if _facts.METHOD.find(lines) == "GET":
        return 0, Signature.config if _CONFIG_HEADER in headers else Signature.metadata
    if (text := headers.get(LENGTH_HEADER)) is not None and not (text.isdecimal() and len(text) < 20 and int(text)):
        raise ClientError(f"expected the length of the request's JSON as {LENGTH_HEADER}, found {text!r:.50}")
    return int(text or 0), None


def _divide(requests: list[TensorRequest], outputs: Arrays) -> list[tuple[TensorRequest, Arrays]]:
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
