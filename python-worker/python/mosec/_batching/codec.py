"""Hot path. Converts between the payloads of a batch and the items and results of `forward`."""

import math
from collections.abc import Sequence
from types import MethodType
from typing import Any, Protocol

from mosec._batching import items
from mosec._batching.call_times import CallTimes
from mosec._batching.groups import ItemQueue
from mosec._batching.keys import BatchKeys
from mosec._batching.open_batches import OpenRequest
from mosec._batching.result_encoder import ResultEncoder
from mosec.context import Context
from mosec.worker import INGRESS, Worker, decode_without_body, splits

# Default codec between stages. User code may replace it in the class later.
_DESERIALIZE_IPC = Worker.deserialize_ipc


class Running(Protocol):
    """The part of a `BatchLoop` that a codec needs. The first of `positions` is the request that it decodes."""

    batch: int
    positions: Sequence[int]
    may_halve: bool

    def context(self, batch: int, position: int) -> Context: ...


class BatchCodec:
    """The part of a `BatchLoop` and its groups that depends on the format of requests and responses.

    This class leaves the format to the methods of the worker. It looks them up for each item, as MOSEC does, because
    user code may replace them.
    """

    def __init__(self, worker: Worker, keys: BatchKeys, encoder: ResultEncoder) -> None:
        self.encoder = encoder
        self._worker = worker
        self._keys = keys if keys.methods else None
        self._default_deserialize_ipc = MethodType(_DESERIALIZE_IPC, worker)
        self._zero_copy = worker.zero_copy
        self._splits = splits(worker)
        self._times = None if worker.max_batch_cost is None else CallTimes()

    def decode(self, flags: int, data: Any, running: Running) -> Any:
        if flags & INGRESS:
            if not data:
                return decode_without_body(self._worker, data, running.context(running.batch, running.positions[0]))
            return self._worker.deserialize(data)
        # Large results of the previous stage are views of shared memory. The default codec copies the data out of it.
        # Other codecs get a copy that they may modify, as in MOSEC, unless the class sets `zero_copy`.
        if (
            type(data) is memoryview
            and not self._zero_copy
            and self._worker.deserialize_ipc != self._default_deserialize_ipc
        ):
            data = bytearray(data)
        return self._worker.deserialize_ipc(data)

    def decode_for_batch(self, flags: int, data: Any, running: Running) -> Any:
        """Decodes a copy if a half of the batch may need the payload again, because user code may modify it."""
        return self.decode(flags, data[:] if running.may_halve else data, running)

    def can_decode_again(self, flags: int) -> bool:
        """Returns whether another worker can decode a request again. The codec for Redis reads its data only once."""
        return bool(flags & INGRESS or self._worker.deserialize_ipc == self._default_deserialize_ipc)

    def splits(self) -> bool:
        """Returns whether a request may have several items."""
        return self._splits

    def create_queue(self, max_size: int) -> ItemQueue:
        """Creates a queue that forms groups by the costs that `split` returns."""
        return ItemQueue(max_size, self._worker.max_batch_cost or math.inf, times=self._times)

    def split(self, request: OpenRequest) -> list[float]:
        """Sets the items of a decoded request and their keys. Returns their costs."""
        request.items = items.split(self._worker, request.data)
        if keys := self._keys:
            request.batch_keys = [keys.of(item, request.context) for item in request.items]
        return items.costs(self._worker, request.items, len(request.payload))

    def join(self, request: OpenRequest, results: list[Any]) -> Any:
        """Returns the result of a request. `results`: those of its items."""
        return items.join(self._worker, request.data, results)

    def is_mutable(self, request: OpenRequest) -> bool:
        """Returns whether `forward` can modify the items of a request."""
        return not all(map(items.is_immutable, request.items))
