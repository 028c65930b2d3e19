"""Serves tensors with `calls` or `max_concurrency`, so that each request has its own connection and task."""

import functools
from typing import Any

from mosec import errors
from mosec._batching.forward import with_context
from mosec._independent.connection import Exchange
from mosec._responses.complete import JSON
from mosec._tensors.forward import TensorForward
from mosec._tensors.requests import LENGTH_HEADER, TensorRequest
from mosec._tensors.responses import encode_outputs
from mosec._tensors.signature import checked_arrays
from mosec.context import Context
from mosec.response import Response
from mosec.worker import Worker


class _TensorExchange(Exchange):
    def __init__(self, tensors: TensorForward, *arguments: Any) -> None:
        super().__init__(*arguments)
        self._tensors = tensors

    def decode(self) -> TensorRequest | bytes:
        if not self._body.is_from_client:
            return self._tensors.decoder.from_arrays(self._body.decode(self._worker, self.context))
        return self._tensors.decode_body(self.state.flags(), self.state.headers(), memoryview(self._body.payload))


class TensorCodec:
    """Decodes and encodes tensors around each call of `forward`."""

    def __init__(self, worker: Worker) -> None:
        self._forward_arrays = with_context(worker.forward)
        self._tensors = TensorForward(worker)
        self.create_exchange = functools.partial(_TensorExchange, self._tensors)

    async def forward(self, data: Any, context: Context) -> Any:
        if isinstance(data, bytes):  # a description of the model
            return Response(data, content_type=JSON)
        request = data if isinstance(data, TensorRequest) else self._tensors.decoder.from_example(data)
        context._parameters = request.head.parameters
        result = await self._forward_arrays(self._tensors.inputs_of([request]), context)
        outputs = checked_arrays(self._tensors.signature.outputs, result, errors.ServerError)
        if not request.head.outputs:
            return outputs
        text, pieces = encode_outputs(context._state.flags(), request, outputs)
        if not pieces:
            return Response(text, content_type=JSON)
        headers = {LENGTH_HEADER: str(len(text)), "content-type": "application/octet-stream"}
        return Response(b"".join([text, *pieces]), headers=headers)
