"""Hot path. Joins the rows of requests for `forward`, and gives each request its rows of the outputs."""

import asyncio
import functools
import json
from typing import Any

import numpy as np

from mosec import _facts, _status
from mosec._batching.forward import Forward
from mosec._modes import dry_run
from mosec._tensors.outputs import divide
from mosec._tensors.requests import LENGTH_HEADER, Decoder, TensorRequest
from mosec._tensors.responses import model_name
from mosec._tensors.row_check import RowCheck
from mosec._tensors.signature import Array, Arrays, Signature, checked_arrays
from mosec.context import Context, _parse_headers
from mosec.errors import ClientError, ServerError
from mosec.log import internal_logger
from mosec.worker import Worker, worker_label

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
        self._has_logged_warning = False
        self._has_warned_of_rows = False
        self.row_check = RowCheck(self._run, worker_label(worker)) if self.signature.checks_rows else None
        if self.row_check and (reason := getattr(worker, "_mosec_dependence", None)):
            self.row_check.separate(reason, getattr(worker, "_mosec_may_cut", False))

    def decode_body(self, flags: int, header_lines: bytes, body: memoryview) -> TensorRequest | bytes:
        """Returns the response if the client asks for a description of the model."""
        if self._is_dry_run:
            return self.decoder.from_example(self._worker.deserialize(body))
        json_bytes, describe = _read_headers(header_lines)
        if describe:
            return json.dumps(describe(self.signature, model_name(flags))).encode()
        request = self.decoder.from_body(body, json_bytes or len(body))
        if request.warning and not self._has_logged_warning:
            self._has_logged_warning = True
            internal_logger().warning("%s %s", worker_label(self._worker), request.warning)
        return request

    def slices_of(self, request: TensorRequest) -> list[TensorRequest]:
        if self.row_check and self.row_check.runs_requests_whole:
            return [request]
        return request.slices(self.signature.max_rows)

    def call(self, data: Any, ctx: Any = None) -> Any:
        """Takes a `TensorRequest` and returns it with its outputs. If the stage batches, both are lists."""
        if not self._batching:
            return data, self._run([data], [ctx])
        contexts = ctx or [None] * len(data)
        if self.row_check:
            return self.row_check.call(data, contexts)
        outputs = self._run(data, contexts)
        try:
            return divide(data, outputs)
        except ServerError:
            self._warn_of_rows()
            raise

    def _warn_of_rows(self) -> None:
        """In another call, the numbers of rows can be equal by chance."""
        if not self._has_warned_of_rows:
            self._has_warned_of_rows = True
            _status.warn(
                worker_label(self._worker),
                "has returned another number of rows than it got, so a client can get the rows of another: "
                "remove max_batch_size, or set `check_rows = True` in the class",
            )

    def _run(self, requests: list[TensorRequest], contexts: list[Any]) -> Arrays:
        """Calls `forward` once. `contexts`: one for each request, if `forward` takes them."""
        of_rows = []
        if self.takes_context:
            for context, request in zip(contexts, requests, strict=True):
                context._parameters = request.head.parameters
                of_rows += [context] * request.rows
        result = super().call(self.inputs_of(requests), of_rows if self._batching else contexts[0])
        is_one_row = self._batching and len(requests) == 1 and requests[0].rows == 1 and requests[0].head.has_rows
        return checked_arrays(self.signature.outputs, result, ServerError, is_one_row)

    def warm_up(self, example: Any) -> None:
        for request in self.slices_of(self.decoder.from_arrays(example)):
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
