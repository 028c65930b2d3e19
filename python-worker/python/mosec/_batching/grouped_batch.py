"""Runs one batch in several calls of `forward`, and responds to each request as soon as its items are finished."""

import gc
import math
from collections import deque
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any

from mosec._batching import items
from mosec._batching.groups import Item, form_groups
from mosec._batching.out_of_memory import is_out_of_memory
from mosec._responses.failure import FAILURES
from mosec.response import Response

if TYPE_CHECKING:
    from mosec._batching.batch_loop import BatchLoop, Responses

# `DeadlineExceeded` of crates/types/src/error.rs. If the client has disconnected, the gateway drops the response.
_EXPIRED = 6, b"inference timeout"


@dataclass(slots=True)
class _Request:
    #: Position in the batch.
    position: int
    flags: int
    payload: Any
    data: Any = None
    items: list[Any] = field(default_factory=list)
    #: Results so far, by the index of their item.
    results: dict[int, Any] = field(default_factory=dict)
    is_finished: bool = False


class GroupedBatch:
    """The requests of one batch, and their responses that were not sent yet."""

    def __init__(self, loop: "BatchLoop", payloads: dict[int, tuple[int, Any]], responses: "Responses") -> None:
        """`payloads`: flags and payloads by position. `responses`: those of other requests of the batch."""
        self._loop = loop
        self._worker = loop.worker
        self._requests = [_Request(position, *payload) for position, payload in payloads.items()]
        self._responses = responses

    def run(self, max_size: int) -> "Responses":
        """Calls `forward` with up to `max_size` items at a time. Returns the last responses, which are not sent yet."""
        costs = [self._prepare(request) for request in self._requests]
        groups = deque(form_groups(costs, max_size, self._worker.max_batch_cost or math.inf))
        finished: list[list[Item]] = []
        too_large = math.inf  # the size of the last group that did not fit into memory
        while groups:
            if not (group := self._still_needed(groups.popleft())):
                continue
            if len(group) >= too_large:
                half = len(group) // 2
                groups.extendleft([group[half:], group[:half]])
                continue
            if self._responses:
                self._loop.respond_to(self._responses)
                self._responses.clear()
            if self._run_group(group):
                finished.append(group)
                continue
            # Cycles can keep the frames of the error alive, and with them the tensors of the failed call.
            gc.collect()
            # If an item fails alone, it was the cause, and groups without it may be as large as before.
            too_large = len(group) if len(group) > 1 else math.inf
            groups.appendleft(group)
            if restarted := self._restore_items(group):
                groups += [[item for item in done if item[0] in restarted] for done in finished]
                finished = [[item for item in done if item[0] not in restarted] for done in finished]
        return self._responses

    def _restore_items(self, group: list[Item]) -> set[int]:
        """Decodes the requests again whose items a failed call may have modified. Returns their indexes.

        All their items must run again, because `join_results` may rely on what `forward` has stored in them.
        """
        restarted = set()
        for number in dict.fromkeys(number for number, _ in group):
            request = self._requests[number]
            if not all(map(items.is_immutable, request.items)):
                request.results = {}
                self._prepare(request)
                restarted.add(number)
        return restarted

    def _prepare(self, request: _Request) -> list[float]:
        """Decodes and splits a request. Returns the costs of its items."""
        self._loop.positions = (request.position,)
        try:
            request.data = self._loop.decode_for_batch(request.flags, request.payload)
            request.items = items.split(self._worker, request.data)
            costs = items.costs(self._worker, request.items, len(request.payload))
        except FAILURES as error:
            self._fail([request], error)
            return []
        self._finish_if_complete(request)
        return costs

    def _still_needed(self, group: list[Item]) -> list[Item]:
        """Ends requests that have expired or were cancelled. Returns the items of the other unfinished requests."""
        for request in self._requests_of(group):
            if self._loop.context(request.position).cancelled():
                self._finish(request, _EXPIRED)
        return [item for item in group if not self._requests[item[0]].is_finished]

    def _run_group(self, group: list[Item]) -> bool:
        """Calls `forward`. Returns false if it ran out of memory. The requests that are not finished then run again."""
        self._loop.positions = [self._requests[number].position for number, _ in group]
        try:
            results = self._loop.forward_group([self._requests[number].items[index] for number, index in group])
        except FAILURES as error:
            if not self._loop.should_halve(error):
                self._fail(self._requests_of(group), error)
            return not is_out_of_memory(error)
        for (number, index), result in zip(group, results, strict=True):
            request = self._requests[number]
            if request.is_finished:
                continue
            if isinstance(result, FAILURES):
                self._fail([request], result)
            elif isinstance(result, Response):
                self._encode(request, result)
            else:
                request.results[index] = result
                self._finish_if_complete(request)
        return True

    def _requests_of(self, group: list[Item]) -> list[_Request]:
        """Returns the unfinished requests that have items in a group."""
        requests = (self._requests[number] for number in dict.fromkeys(number for number, _ in group))
        return [request for request in requests if not request.is_finished]

    def _finish_if_complete(self, request: _Request) -> None:
        if len(request.results) < len(request.items):
            return
        self._loop.positions = (request.position,)
        try:
            results = [request.results[index] for index in range(len(request.items))]
            result = items.join(self._worker, request.data, results)
        except FAILURES as error:
            self._fail([request], error)
        else:
            self._encode(request, result)

    def _encode(self, request: _Request, result: Any) -> None:
        self._loop.positions = (request.position,)
        try:
            self._finish(request, self._loop.encoder.encode(request.flags, result))
        except FAILURES as error:
            self._fail([request], error)

    def _fail(self, requests: list[_Request], error: BaseException) -> None:
        self._loop.positions = [request.position for request in requests]
        response = self._loop.error_response(error)
        for request in requests:
            self._finish(request, response)

    def _finish(self, request: _Request, response: tuple[int, Any]) -> None:
        self._responses[request.position] = response
        request.is_finished = True
        # Results may occupy the memory of a GPU, and payloads shared memory.
        request.payload, request.data, request.items, request.results = None, None, [], {}
