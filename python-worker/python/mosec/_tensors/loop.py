"""Hot path. Runs a batch directly if its requests fit into one call of `forward`, and otherwise in groups."""

from typing import Any

import numpy as np

from mosec import errors
from mosec._batching.batch_loop import BatchLoop, Responses
from mosec._batching.grouped_batch import GroupedBatches
from mosec._batching.groups import Item, ItemQueue
from mosec._batching.open_batches import OpenLimits, OpenRequest
from mosec._native import Channel
from mosec._responses.failure import FAILURES
from mosec._tensors.forward import TensorForward
from mosec._tensors.requests import Request
from mosec._tensors.responses import TensorEncoder
from mosec.errors import ClientError, HTTPError, ServerError, ValidationError
from mosec.worker import INGRESS


class _TensorGroups(GroupedBatches):
    """The items are slices of requests, and their costs are their rows."""

    _loop: "TensorLoop"

    def __init__(self, loop: "TensorLoop", channel: Channel, max_size: int, limits: OpenLimits | None = None) -> None:
        super().__init__(loop, channel, max_size, limits)
        self._queue, self._splits = ItemQueue(max_size, self._worker.max_batch_size, pads=False), True

    def _split(self, request: OpenRequest) -> list[float]:
        if type(request.data) is not Request:
            return []
        forward = self._loop._forward
        request.items = request.data.slices(forward.signature.max_rows)
        request.context._parameters = request.data.head.parameters
        request.batch_keys = [forward.keys.of(each.arrays, request.context, each.head.key) for each in request.items]
        return [each.rows for each in request.items]

    def _join(self, request: OpenRequest, results: list[Any]) -> Any:
        if len(results) < 2:
            return results[0] if results else request.data
        outputs = {}
        for name in results[0][1]:
            if len(shapes := {arrays[name].shape[1:] for _, arrays in results}) > 1:
                raise ServerError(f"expected one shape for all rows of output {name!r}, found {sorted(shapes)[:2]}")
            outputs[name] = np.concatenate([arrays[name] for _, arrays in results])
        return request.data, outputs

    def _restore_items(self, group: list[Item]) -> None:
        """Does nothing, because `forward` cannot modify a `Request`."""


class TensorLoop(BatchLoop):
    _forward: TensorForward
    _groups = _TensorGroups

    def __init__(self, channel: Channel, *arguments: Any) -> None:
        super().__init__(channel, *arguments)
        self.encoder, self._needs_groups = TensorEncoder(self.worker), True
        channel.enable_views()

    def decode_for_batch(self, flags: int, data: Any) -> Request | bytes:
        if type(data) is Request:
            return data
        if not flags & INGRESS:
            return self._forward.decoder.from_arrays(self.decode(flags, data), len(data))
        lines = self._channel.request_state(self.batch, self.positions[0]).headers()
        return self._forward.decode_body(flags, lines, data)

    def should_halve(self, error: BaseException) -> bool:
        """Also finds the request that `forward` has rejected, because arrays cannot hold an error for one of them."""
        if isinstance(error, ClientError | ValidationError) or (isinstance(error, HTTPError) and error.status < 500):
            return self.may_repeat and len(self.positions) > 1
        return super().should_halve(error)

    def _run_grouped_batches(self, limits: OpenLimits | None) -> None:
        while (received := self._channel.next_batch()) is not None:
            self.batch, items = received
            self._forwarded = ()
            responses, fits = self._decode_in_place(items)
            if fits:
                responses = self._run_batch(items)
                items.clear()  # lets the response release their shared memory
            self.respond_to(responses)
            if len(items) > len(responses):
                groups = _TensorGroups(self, self._channel, self.worker.max_batch_size, limits)
                groups.add(self.batch, (each for each in enumerate(items) if each[0] not in responses))
                items.clear()
                groups.run()
            items.clear()
            responses.clear()

    def _decode_in_place(self, items: list[tuple[int, Any]]) -> tuple[Responses, bool]:
        """Returns the responses that need no `forward`, and whether all requests can share one call."""
        responses: Responses = {}
        rows, keys = 0, set()
        for position, (flags, data) in enumerate(items):
            self.positions = (position,)
            try:
                request = self.decode_for_batch(flags, data)
            except FAILURES as error:
                responses[position] = self.error_response(error)
                continue
            if isinstance(request, Request):
                items[position] = flags, request
                rows += request.rows
                keys.add(request.head.key)
            else:
                responses[position] = errors.OK, request
        return responses, len(keys) == 1 and rows <= self.worker.max_batch_size and not (responses or self.keys)
