"""Hot path. Decodes requests with tensors, divides them into slices, and joins the outputs of these."""

from typing import Any

import numpy as np

from mosec._batching.codec import BatchCodec, Running
from mosec._batching.groups import ItemQueue
from mosec._batching.open_batches import OpenRequest
from mosec._native import Channel
from mosec._tensors.forward import TensorForward
from mosec._tensors.requests import TensorRequest
from mosec._tensors.responses import TensorEncoder
from mosec.errors import ServerError
from mosec.worker import INGRESS, Worker


class TensorBatchCodec(BatchCodec):
    """The items are slices of requests, and their costs are their rows."""

    def __init__(self, channel: Channel, worker: Worker, forward: TensorForward) -> None:
        super().__init__(worker, forward.keys, TensorEncoder(worker))
        self._channel = channel
        self._forward = forward
        self._max_batch_size = worker.max_batch_size

    def decode_for_batch(self, flags: int, data: Any, running: Running) -> TensorRequest | bytes:
        """Returns the response if the client asks for a description of the model."""
        if type(data) is TensorRequest:
            return data
        if not flags & INGRESS:
            return self._forward.decoder.from_arrays(self.decode(flags, data, running), len(data))
        lines = self._channel.request_state(running.batch, running.positions[0]).headers()
        return self._forward.decode_body(flags, lines, data)

    def splits(self) -> bool:
        return True

    def create_queue(self, max_size: int) -> ItemQueue:
        return ItemQueue(max_size, self._max_batch_size, pads=False)

    def split(self, request: OpenRequest) -> list[float]:
        if type(request.data) is not TensorRequest:
            return []
        forward = self._forward
        request.items = forward.slices_of(request.data)
        request.context._parameters = request.data.head.parameters
        request.batch_keys = [forward.keys.of(each.arrays, request.context, each.head.key) for each in request.items]
        return [each.rows for each in request.items]

    def join(self, request: OpenRequest, results: list[Any]) -> Any:
        if len(results) < 2:
            return results[0] if results else request.data
        if request.data.outputs is not None:
            return request.data, request.data.outputs
        outputs = {}
        for name in results[0][1]:
            if len(shapes := {arrays[name].shape[1:] for _, arrays in results}) > 1:
                raise ServerError(f"expected one shape for all rows of output {name!r}, found {sorted(shapes)[:2]}")
            outputs[name] = np.concatenate([arrays[name] for _, arrays in results])
        return request.data, outputs

    def is_mutable(self, request: OpenRequest) -> bool:
        return False
