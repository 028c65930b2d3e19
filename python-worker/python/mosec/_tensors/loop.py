"""Hot path. Runs a batch directly if its requests fit into one call of `forward`, and otherwise in groups."""

from collections.abc import Mapping
from typing import Any

from mosec import errors
from mosec._batching.batch_loop import BatchLoop, Responses
from mosec._batching.grouped_batch import GroupedBatches
from mosec._batching.open_batches import parse_limits
from mosec._native import Channel
from mosec._process import gpu_errors
from mosec._responses.failure import FAILURES
from mosec._tensors.codec import TensorBatchCodec
from mosec._tensors.forward import TensorForward
from mosec._tensors.requests import TensorRequest
from mosec.worker import Worker


class TensorLoop(BatchLoop):
    """Decides which requests share a call of `forward`. Its codec knows their format."""

    def __init__(
        self, channel: Channel, worker: Worker, forward: TensorForward, timeout: float, may_repeat: bool = True
    ) -> None:
        # A repetition cannot be noticed if `forward` only runs a model file.
        may_repeat = may_repeat or getattr(worker, "_mosec_is_pure", False)
        if forward.row_check:
            forward.row_check.may_repeat = may_repeat and getattr(worker, "_mosec_repeats_rows", True)
            forward.row_check.timeout = timeout
        super().__init__(channel, worker, forward, timeout, may_repeat, TensorBatchCodec(channel, worker, forward))
        channel.enable_views()

    def should_halve(self, error: BaseException) -> bool:
        """Also finds the request that has caused an error, because arrays cannot hold an error for one of them."""
        if super().should_halve(error):
            return True
        if not isinstance(error, Exception):  # such as a timeout, which each half could take again
            return False
        return self.may_repeat and len(self.positions) > 1 and not (self.fatal_reason or gpu_errors.find_fatal(error))

    def take_batches(self, open_limits: Mapping[str, int]) -> None:
        limits = parse_limits(open_limits)
        next_batch = self.channel.next_batch
        while (received := next_batch()) is not None:
            self.batch, items = received
            self.forwarded = ()
            responses, fits = self._decode_in_place(items)
            if fits:
                responses = self.run_batch(items)
                items.clear()  # lets the response release their shared memory
            self.respond_to(responses)
            if len(items) > len(responses):
                groups = GroupedBatches(self, self.channel, self.worker.max_batch_size, limits)
                groups.add(self.batch, (each for each in enumerate(items) if each[0] not in responses))
                items.clear()
                groups.run()
            items.clear()
            responses.clear()

    def _decode_in_place(self, items: list[tuple[int, Any]]) -> tuple[Responses, bool]:
        """Returns the responses that need no `forward`, and whether all requests can share one call."""
        responses: Responses = {}
        rows = 0
        keys = set()
        for position, (flags, data) in enumerate(items):
            self.positions = (position,)
            try:
                request = self.codec.decode_for_batch(flags, data, self)
            except FAILURES as error:
                responses[position] = self.error_response(error)
                continue
            if isinstance(request, TensorRequest):
                items[position] = flags, request
                rows += request.rows
                keys.add(request.head.key)
            else:
                responses[position] = errors.OK, request
        return responses, len(keys) == 1 and rows <= self.worker.max_batch_size and not (responses or self.keys)
