"""Serves tensors with `calls` or `max_concurrency`, so that each request has its own connection and task."""

from typing import Any

from mosec import errors
from mosec._independent.concurrent import ConcurrentLoop
from mosec._independent.connection import Exchange
from mosec._responses.complete import JSON, unpack
from mosec._tensors.forward import TensorForward
from mosec._tensors.requests import Request
from mosec._tensors.responses import TensorEncoder
from mosec._tensors.signature import checked_arrays
from mosec.context import Context
from mosec.response import Response
from mosec.worker import Worker


def add_codec(loop: ConcurrentLoop, worker: Worker) -> None:
    """Makes a loop decode and encode tensors around each call of `forward`."""
    tensors, encoder, forward = TensorForward(worker), TensorEncoder(worker), loop._forward

    class TensorExchange(Exchange):
        def decode(self) -> Request | bytes:
            if not self._body.is_from_client:
                return tensors.decoder.from_arrays(self._body.decode(worker, self.context))
            return tensors.decode_body(self.state.flags(), self.state.headers(), memoryview(self._body.payload))

    async def respond(data: Any, context: Context) -> Any:
        if isinstance(data, bytes):  # a description of the model
            return Response(data, content_type=JSON)
        request = data if isinstance(data, Request) else tensors.decoder.from_example(data)
        context._parameters = request.head.parameters
        result = await forward(tensors.inputs_of([request]), context)
        outputs = checked_arrays(tensors.signature.outputs, result, errors.ServerError)
        if not request.head.outputs:
            return outputs
        code, payload = encoder.encode(context._state.flags(), (request, outputs))
        if code == errors.OK:
            return Response(payload, content_type=JSON)
        status, headers, text = unpack(payload[0])
        return Response(b"".join([text, *payload[1:]]), status, dict(headers))

    loop._create_exchange, loop._forward = TensorExchange, respond
