"""Runs batches in several calls of `forward`, and responds to each request as soon as its items are finished."""

import gc
import math
import time
from collections.abc import Iterable
from typing import TYPE_CHECKING, Any

from mosec import _progress
from mosec._batching.groups import Item
from mosec._batching.keys import SharedKey
from mosec._batching.open_batches import OpenBatches, OpenLimits, OpenRequest, Received
from mosec._batching.out_of_memory import is_out_of_memory
from mosec._native import Channel
from mosec._process import gpu_errors
from mosec._responses.failure import FAILURES
from mosec.errors import MosecTimeoutError
from mosec.response import Response

if TYPE_CHECKING:
    from mosec._batching.batch_loop import BatchLoop

# `DeadlineExceeded` of crates/types/src/error.rs. If the client has disconnected, the gateway drops the response.
_EXPIRED = 6, b"inference timeout"
# `Draining`. The node agent returns the request to its queue.
_GIVEN_BACK = 9, b""
# `ITEM_ALONE`, `ITEM_MOVABLE` and `ITEM_LATE` of crates/shm-ring/src/descriptor.rs.
_ALONE, _MOVABLE, _LATE = 4, 8, 16
# A list is long if it needs more groups than this.
_FEW_GROUPS = 4
# Minimum wait that a move to another node has to save: five times the pause of a node that has returned a request.
_MIN_SAVED_SECONDS = 0.1


class GroupedBatches:
    """Runs one batch, and those that arrive before the worker is idle again."""

    def __init__(self, loop: "BatchLoop", channel: Channel, max_size: int, limits: OpenLimits | None = None) -> None:
        """`forward` gets up to `max_size` items at a time. Without `limits`, no further batches are taken."""
        self._loop = loop
        self._channel = channel
        self._codec = loop.codec
        self._max_size = max_size
        self._open = OpenBatches(channel, max_size, limits)
        self._queue = self._codec.create_queue(max_size)
        self._limits = limits
        self._splits = self._codec.splits()
        #: Groups of the newest batch that each other node gets.
        self._moved_groups = 0.0
        #: Long lists that wait for the successor of this process. Their items are not in the queue.
        self._late: list[OpenRequest] = []
        #: The batch key of the latest group, and the key against whose time limit it counts.
        self._key: SharedKey | None = None
        self._timed_key: SharedKey | None = None

    def add(self, number: int, payloads: Iterable[tuple[int, tuple[int, Any]]], ran_for: float | None = None) -> None:
        """Adds a batch. `payloads`: positions with flags and payloads. `ran_for`: seconds of a call that has failed."""
        requests = [
            OpenRequest((number, position), self._loop.context(number, position), *payload)
            for position, payload in payloads
        ]
        self._open.add(number, requests)
        self._moved_groups = 0.0
        self._open.batches[number].seconds[None] = ran_for or 0.0
        # After an error in a shared group, only a repetition shows which batch has caused it.
        if not self._loop.may_repeat or requests[0].flags & _ALONE:
            self._queue.separate[number] = self._max_size
        for request in requests:
            request.has_started = ran_for is not None
            self._prepare(request)

    def run(self) -> None:
        """Returns when all requests have their responses. Does not return after a fatal error."""
        may_take = False
        while self._respond():
            # One batch for each group, because a flood of invalid requests must not stop the others.
            if may_take and self._add_received(self._open.poll()):
                may_take = False
                continue
            if self._key or self._splits:  # a batch with many keys or items can take longer than its requests have
                self._queue.expiring = self._open.expiring(self._queue.groups_left)
            group = self._queue.next_group()
            if (seconds := self._open.set_aside(group)) and self._add_received(self._open.poll(seconds)):
                continue
            self._run_group(group)
            may_take = True
        self._loop.contexts = None

    def _add_received(self, received: Received | None) -> bool:
        if received is not None:
            self.add(received[0], enumerate(received[1]))
        return received is not None

    def _respond(self) -> bool:
        """Ends requests that must not continue, and sends all responses. Returns whether requests are left."""
        requests = self._open.requests.values()
        for request in [request for request in requests if request.context.cancelled()]:
            self._finish(request, _EXPIRED)
        key, timeout = self._timed_key, self._loop.timeout
        for number in [number for number, batch in self._open.batches.items() if batch.seconds.get(key, 0) >= timeout]:
            error = MosecTimeoutError(f"{self._loop.timeout_error()} for all calls of one batch")
            if slow := [each for each in requests if each.key[0] == number and (not key or key in each.batch_keys)]:
                self._fail(slow, error)
        self._give_back_late()
        self._open.send_responses()
        if reason := self._loop.fatal_reason:
            started = [int(request.context.request_id, 16) for request in requests if request.has_started]
            gpu_errors.replace_process(self._channel, reason, started)
        return bool(requests)

    def _prepare(self, request: OpenRequest) -> None:
        """Decodes and splits a request, and queues its items."""
        if self._loop.fatal_reason:
            return
        self._select([request])
        try:
            request.data = self._codec.decode_for_batch(request.flags, request.payload, self._loop)
            costs = self._codec.split(request)
            request.results = {}
        except FAILURES as error:
            self._fail([request], error)
        else:
            if not (request.flags & (_MOVABLE | _LATE) and self._leave_for_other_worker(request, costs)):
                self._queue.add(request.key, costs, request.batch_keys)
                self._finish_if_complete(request)

    def _leave_for_other_worker(self, request: OpenRequest, costs: list[float]) -> bool:
        """Leaves a long list for another node or for the successor (ADR 67). Returns false if it runs here."""
        groups = self._queue.count_groups(len(costs), sum(costs))
        may_leave = not request.has_started and self._loop.may_repeat and self._codec.can_decode_again(request.flags)
        if groups <= _FEW_GROUPS or self._limits is None or not may_leave:
            return False
        saved = min(groups, self._queue.groups_of_lists() - self._moved_groups)
        seconds = self._loop.group_seconds or math.inf
        if request.flags & _MOVABLE and saved > _FEW_GROUPS and saved * seconds >= _MIN_SAVED_SECONDS:
            self._moved_groups += groups / self._limits.other_nodes
            self._finish(request, _GIVEN_BACK)
        elif request.flags & _LATE:
            self._late.append(request)
        else:
            return False
        return True

    def _give_back_late(self) -> None:
        """Gives back late lists when the earlier requests are finished. Until then, they would only arrive again."""
        if self._late and all(request.flags & _LATE for request in self._open.requests.values()):
            for request in self._late:
                if request.key in self._open.requests:
                    self._finish(request, _GIVEN_BACK)
            self._late.clear()

    def _run_group(self, group: list[Item]) -> None:
        try:
            results = self._forward(group)
        except FAILURES as error:
            needs_collection, results = is_out_of_memory(error), None
            self._handle_failure(group, error)
        if results is None:
            # Cycles can keep the frames of the error alive, and with them the tensors of the failed call.
            if needs_collection:
                gc.collect()
            self._restore_items(group)
            return
        self._queue.take(group)
        for (_, key, index), result in zip(group, results, strict=True):
            if (request := self._open.requests.get(key)) is None:
                continue
            if isinstance(result, FAILURES):
                self._fail([request], result)
            elif isinstance(result, Response):
                self._encode(request, result)
            else:
                request.results[index] = result
                self._finish_if_complete(request)
        if _progress.send is not None:
            for unfinished in self._requests_of(group):
                unfinished.report_progress()

    def _forward(self, group: list[Item]) -> list[Any]:
        requests, numbers = [self._open.requests[key] for _, key, _ in group], [key[0] for _, key, _ in group]
        for request in requests:
            request.has_started = True
        if requests[0].batch_keys:
            self._key = requests[0].batch_keys[group[0][2]]
            # Without reports of turns, the node agent limits the time of the whole batch.
            self._timed_key = self._key if self._limits else None
            for request in requests:
                request.context._batch_key = self._key.value
        self._select(requests)
        self._open.begin_turn(numbers)
        started_at = time.monotonic()
        try:
            results = self._loop.forward_group([self._open.requests[key].items[index] for _, key, index in group])
        finally:
            seconds = self._loop.group_seconds = time.monotonic() - started_at
            self._open.add_time(numbers, self._timed_key, seconds)
        self._queue.record_time(group, seconds, self._loop.timeout)
        return results

    def _handle_failure(self, group: list[Item], error: BaseException) -> None:
        """Fails the requests of a group, or arranges that its items run again in other groups."""
        numbers, half = {key[0] for _, key, _ in group}, (len(group) + 1) // 2
        runs_in_halves = self._loop.should_halve(error)
        if runs_in_halves or is_out_of_memory(error):
            # If an item fails alone, it was the cause, and groups without it may be as large as before.
            self._separate(numbers, half if len(group) > 1 else self._max_size)
        if runs_in_halves:
            return
        # Whole requests with one key fail together like a batch. Otherwise, each would try to load a broken model.
        if len(numbers) == 1 or (self._key and not self._splits):
            self._queue.take(group)
            self._fail(self._requests_of(group), error)
            return
        # A list meets many other requests, and must not fail with one of them. This happens once for each batch.
        self._loop.report_shared_error(error)
        self._separate(numbers, self._max_size)
        for number in numbers:
            self._open.batches[number].seconds[self._timed_key] = 0.0

    def _separate(self, numbers: Iterable[int], max_size: int) -> None:
        """Gives each of these batches its own groups for the key of the latest group."""
        for number in numbers:
            self._queue.separate_keys.setdefault(number, {})[self._key] = max_size

    def _restore_items(self, group: list[Item]) -> None:
        """Decodes the requests again whose items a failed call may have modified.

        All their items must run again, because `join_results` may rely on what `forward` has stored in them.
        """
        for request in self._requests_of(group):
            if self._codec.is_mutable(request):
                self._prepare(request)

    def _requests_of(self, group: list[Item]) -> list[OpenRequest]:
        """Returns the unfinished requests that have items in a group."""
        keys = dict.fromkeys(key for _, key, _ in group)
        return [self._open.requests[key] for key in keys if key in self._open.requests]

    def _select(self, requests: list[OpenRequest]) -> None:
        """Sets the requests to which logs, contexts and events refer."""
        self._loop.batch = requests[0].key[0]
        self._loop.positions = [request.key[1] for request in requests]
        self._loop.contexts = [request.context for request in requests]

    def _finish_if_complete(self, request: OpenRequest) -> None:
        if len(request.results) < len(request.items):
            return
        self._select([request])
        try:
            results = [request.results[index] for index in range(len(request.items))]
            result = self._codec.join(request, results)
        except FAILURES as error:
            self._fail([request], error)
        else:
            self._encode(request, result)

    def _encode(self, request: OpenRequest, result: Any) -> None:
        self._select([request])
        try:
            self._finish(request, self._loop.encoder.encode(request.flags, result))
        except FAILURES as error:
            self._fail([request], error)

    def _fail(self, requests: list[OpenRequest], error: BaseException) -> None:
        self._select(requests)
        response = self._loop.error_response(error)
        for request in requests:
            self._finish(request, response)

    def _finish(self, request: OpenRequest, response: tuple[int, Any]) -> None:
        self._open.finish(request, response)
        self._queue.discard(request.key)
        if request.key[0] not in self._open.batches:
            self._queue.separate.pop(request.key[0], None)
            self._queue.separate_keys.pop(request.key[0], None)
