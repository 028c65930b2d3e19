"""Keeps the unfinished batches of a worker, and tells the node agent which of them run or are set aside (ADR 67)."""

import time
from collections import Counter, defaultdict
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, NamedTuple

from mosec._batching.groups import Item, Key
from mosec._batching.keys import SharedKey
from mosec._native import Channel
from mosec._progress import Reporter
from mosec.context import Context

#: The number of a batch, and the flags and payloads of its requests.
Received = tuple[int, list[tuple[int, Any]]]

# After a full batch, more requests may wait in a queue. They need a round trip to arrive. The worker waits for them at
# most for this many seconds, and for this share of the duration of a group.
_MAX_ARRIVAL_SECONDS = 0.005
_MAX_ARRIVAL_SHARE = 0.1
# One call for each open batch key may take this share of the time that the oldest request has left. Further requests
# stay in the queues, which handle overload.
_MAX_ROUND_SHARE = 0.5


class OpenLimits(NamedTuple):
    """A worker takes no further batch while it has this many requests, or this many bytes of payloads."""

    requests: int
    bytes: int
    #: Number of nodes among which the lists that it gives back are divided.
    other_nodes: int = 1
    #: Replaces `requests` if the items have batch keys, because each key needs enough of them for a group.
    requests_with_keys: int = 256


def parse_limits(limits: Mapping[str, int]) -> OpenLimits | None:
    """Reads the limits that a node agent has sent, if any. Ignores those of later releases."""
    known = {name: value for name, value in limits.items() if name in OpenLimits._fields}
    if not known:
        return None
    return OpenLimits(**known)


@dataclass(slots=True)
class OpenRequest:
    key: Key
    context: Context
    flags: int
    payload: Any
    data: Any = None
    items: list[Any] = field(default_factory=list)
    #: The key of each item, if the worker has `@batch_key`.
    batch_keys: Sequence[SharedKey] = ()
    #: Results so far, by the index of their item.
    results: dict[int, Any] = field(default_factory=dict)
    #: Whether `forward` has got one of its items.
    has_started: bool = False
    _reporter: Reporter | None = None

    def report_progress(self) -> None:
        """Reports the share of finished items of a job, unless user code reports its progress."""
        if self.context._reporter is None:
            self._reporter = self._reporter or self.context._create_reporter()
            self._reporter.report(len(self.results) / len(self.items))


@dataclass(slots=True)
class OpenBatch:
    #: Number of requests without a response.
    unfinished: int
    payload_bytes: int
    is_full: bool
    #: Its share of the calls of `forward` so far, by batch key.
    seconds: defaultdict[SharedKey | None, float] = field(default_factory=lambda: defaultdict(float))
    is_set_aside: bool = False


class OpenBatches:
    def __init__(self, channel: Channel, max_size: int, limits: OpenLimits | None) -> None:
        """Without `limits`, the worker runs one batch at a time."""
        self._channel, self._max_size, self._limits = channel, max_size, limits
        self.batches: dict[int, OpenBatch] = {}
        self.requests: dict[Key, OpenRequest] = {}
        self._responses: dict[int, dict[int, tuple[int, Any]]] = {}
        self._group_seconds = 0.0
        # The node agent needs no reports about a batch that takes only one call.
        self._needs_reports = False

    def add(self, number: int, requests: list[OpenRequest]) -> None:
        """Adds a batch, for which user code is about to run."""
        if self.batches:
            self._needs_reports = True
            self.begin_turn([number])
        size = sum(len(request.payload) for request in requests)
        self.batches[number] = OpenBatch(len(requests), size, len(requests) >= self._max_size)
        self.requests.update((request.key, request) for request in requests)

    def poll(self, seconds: float = 0.0) -> Received | None:
        """Returns a new batch, if one arrives in time and the worker has room for it."""
        return self._channel.poll_batch(seconds) if self._has_room() else None

    def set_aside(self, group: list[Item]) -> float:
        """Asks for new batches instead of those that `group` does not finish. Returns the seconds to wait for them."""
        if all(batch.is_set_aside for batch in self.batches.values()) or not self._has_room():
            return 0.0
        in_group, seconds = Counter(key for _, key, _ in group), 0.0
        for key, request in self.requests.items():
            batch = self.batches[key[0]]
            if not batch.is_set_aside and len(request.results) + in_group[key] < len(request.items):
                batch.is_set_aside = True
                self._channel.set_aside(key[0])
                if batch.is_full:
                    seconds = min(_MAX_ARRIVAL_SECONDS, self._group_seconds * _MAX_ARRIVAL_SHARE)
        return seconds

    def expiring(self, groups_left: Callable[[Key], int]) -> set[Key]:
        """Returns the requests with too little time for their groups, if each takes as long as the latest.

        To begin, a request needs time for one more. Otherwise, many would narrowly miss their deadline.
        """
        now = time.monotonic()
        return {
            key
            for key, request in self.requests.items()
            if request.context.deadline < now + (groups_left(key) + (not request.results)) * self._group_seconds
        }

    def begin_turn(self, numbers: Iterable[int]) -> None:
        """Reports the batches for which user code runs from now on. `numbers`: the batch of each item."""
        if self._limits and self._needs_reports:
            self._channel.begin_turn(list(Counter(numbers).items()))
        self._needs_reports = True

    def add_time(self, numbers: list[int], key: SharedKey | None, seconds: float) -> None:
        """Divides the duration of a group among its batches. `numbers`: the batch of each item."""
        self._group_seconds = seconds
        for number, count in Counter(numbers).items():
            self.batches[number].seconds[key] += seconds * count / len(numbers)

    def finish(self, request: OpenRequest, response: tuple[int, Any]) -> None:
        """Removes a request. Its response waits for `send_responses`."""
        number, position = request.key
        self._responses.setdefault(number, {})[position] = response
        del self.requests[request.key]
        self.batches[number].unfinished -= 1
        if not self.batches[number].unfinished:
            del self.batches[number]
        # Results may occupy the memory of a GPU, and payloads shared memory.
        request.payload, request.data, request.items, request.results = None, None, [], {}

    def send_responses(self) -> None:
        for number, responses in self._responses.items():
            codes, payloads = zip(*responses.values(), strict=True)
            self._channel.respond(number, list(codes), list(payloads), list(responses))
        self._responses.clear()

    def _has_room(self) -> bool:
        if self._limits is None:
            return False
        keys = len({request.batch_keys[0] for request in self.requests.values() if request.batch_keys})
        if len(self.requests) >= (self._limits.requests_with_keys if keys > 1 else self._limits.requests):
            return False
        if keys > 1:
            oldest = next(iter(self.requests.values()))
            if keys * self._group_seconds > oldest.context.remaining() * _MAX_ROUND_SHARE:
                return False
        # Further single items would overtake nothing. In a queue, they can go to the worker that is free first.
        singles = sum(len(request.items) == 1 for request in self.requests.values())
        size = sum(batch.payload_bytes for batch in self.batches.values())
        return singles < self._max_size * max(keys, 1) and size < self._limits.bytes
