"""Decides which items share a call of `forward`, and the order of these calls (ADR 67). Pure."""

import bisect
import math
from collections import deque
from collections.abc import Hashable, Iterable, Sequence
from dataclasses import dataclass
from operator import itemgetter

from mosec._batching.call_times import CallTimes

#: The number of a batch, and the position of a request in it.
Key = tuple[int, int]
#: The cost of an item, its request, and its index in this request.
Item = tuple[float, Key, int]

# Default of the maximum padding that one more item may add to a group, as a share of `max_cost`.
PADDING_SHARE = 1 / 16
# Limits the search for items that fill a group, as a multiple of its maximum size.
_MAX_CANDIDATES = 4

_cost = itemgetter(0)


@dataclass(slots=True)
class _Request:
    batch: int
    #: The items without a result, by batch key and cheapest first, their number, and the sum of their costs.
    items: dict[Hashable, list[Item]]
    count: int
    cost: float
    #: Whether the whole request was at most the work of one group.
    is_short: bool

    def rank(self) -> tuple[float, ...]:
        """Short requests come first, by arrival. Lists follow by their remaining work."""
        return (0, self.batch, self.cost) if self.is_short else (1, self.cost, self.count)


class ItemQueue:
    """The items that wait for `forward`.

    Each group is formed around one request: that with the best rank, or one of the oldest batch if the previous group
    was not. So a list delays a short request by one group, and the oldest batch gets at least every second group.
    All items of a group have the same batch key, which is `None` for a worker without keys.
    """

    def __init__(self, max_size: int, max_cost: float, pads: bool = True, times: CallTimes | None = None) -> None:
        """The size of a group times its highest cost is at most `max_cost`. An item above this limit runs alone.

        Without `pads`, the limit applies to the sum of the costs. With `times`, groups follow measured times.
        """
        self._max_size, self._max_cost, self._pads = max_size, max_cost, pads
        self._times = times
        self._requests: dict[Key, _Request] = {}
        self._is_turn_of_oldest = False
        #: Batches that share no group with others, and the maximum size of their groups.
        self.separate: dict[int, int] = {}
        #: The same for single batch keys of a batch, so that the errors of one key do not shrink the groups of others.
        self.separate_keys: dict[int, dict[Hashable, int]] = {}
        #: Requests that would miss their deadline. They only fill the groups of others, as long as there are any.
        self.expiring: set[Key] = set()

    def add(self, key: Key, costs: Sequence[float], batch_keys: Sequence[Hashable] = ()) -> None:
        """Adds the items of a request, or replaces them."""
        if items := sorted((cost, key, index) for index, cost in enumerate(costs)):
            total = sum(costs)
            by_key: dict[Hashable, list[Item]] = {} if batch_keys else {None: items}
            for item in items if batch_keys else ():
                by_key.setdefault(batch_keys[item[2]], []).append(item)
            is_short = len(items) <= self._max_size and total <= self._max_cost and len(by_key) == 1
            self._requests[key] = _Request(key[0], by_key, len(items), total, is_short)

    def count_groups(self, items: int, cost: float) -> float:
        """Estimates the number of groups for items with this total cost."""
        return max(items / self._max_size, min(items, cost / self._max_cost))

    def groups_left(self, key: Key) -> int:
        request = self._requests.get(key)
        return math.ceil(self.count_groups(request.count, request.cost)) if request else 0

    def groups_of_lists(self) -> float:
        """Estimates the number of groups that the unfinished lists still need."""
        lists = (request for request in self._requests.values() if not request.is_short)
        return sum(self.count_groups(request.count, request.cost) for request in lists)

    def discard(self, key: Key) -> None:
        self._requests.pop(key, None)

    def next_group(self) -> list[Item]:
        """Returns the items to run next, cheapest first. They stay in the queue, which must not be empty."""
        first = self._first()
        key, own = next(iter(first.items.items()))
        others = sorted([other for other in self._requests.values() if key in other.items], key=_Request.rank)
        separate = self.separate | {batch: sizes[key] for batch, sizes in self.separate_keys.items() if key in sizes}
        if first.batch in separate:
            others = [other for other in others if other.batch == first.batch]
        elif separate:
            others = [other for other in others if other.batch not in separate]
        max_size = separate.get(first.batch, self._max_size)
        if not self._pads:
            candidates = [own[0], *(other.items[key][0] for other in others if other is not first)]
            return sorted(_first_fit(candidates, self._max_cost)[:max_size], key=_cost)
        max_padding = max(self._max_cost * PADDING_SHARE, self._times.free_padding if self._times else 0)
        group = _Group(own, max_size, self._max_cost, max_padding)
        group.fill(other.items[key] for other in others if other.is_short)
        group.fill(other.items[key] for other in others if not other.is_short)
        items = sorted(group.items, key=_cost)
        return _trim(items, own[0], self._times.call_cost) if self._times else items

    def record_time(self, group: list[Item], seconds: float, timeout: float) -> None:
        """Records the duration of a successful call with a result of `next_group`."""
        if self._times:
            self._times.add(len(group) * group[-1][0], seconds, timeout)

    def take(self, group: list[Item]) -> None:
        """Removes the result of `next_group`."""
        first = self._first()
        key = next(iter(first.items))
        self._is_turn_of_oldest = first.batch != min(self._requests)[0]
        for item in group:
            request = self._requests[item[1]]
            items = request.items[key]
            del items[bisect.bisect_left(items, item)]
            request.count -= 1
            request.cost -= item[0]
            if not items:
                del request.items[key]
            if not request.items:
                del self._requests[item[1]]

    def _first(self) -> _Request:
        in_time = self.expiring and [each for key, each in self._requests.items() if key not in self.expiring]
        requests = in_time or self._requests.values()
        if self._is_turn_of_oldest:
            return min(requests, key=lambda request: (request.batch, request.rank()))
        return min(requests, key=_Request.rank)


def _trim(items: list[Item], kept: Item, call_cost: float) -> list[Item]:
    """Divides sorted items while this saves more padding than a call costs. Returns the part that has `kept`."""
    while True:
        highest = items[-1][0]
        saved, end = max((count * (highest - item[0]), count) for count, item in enumerate(items, 1))
        if saved <= call_cost:
            return items
        items = items[:end] if kept[0] <= items[end - 1][0] else items[end:]


def _first_fit(items: list[Item], room: float) -> list[Item]:
    """Returns the first item, and each further one for whose cost there is room."""
    group: list[Item] = []
    for item in items:
        if not group or item[0] <= room:
            group.append(item)
            room -= item[0]
    return group


class _Group:
    """Collects items that need little padding. All lists of items are sorted by cost."""

    def __init__(self, own: list[Item], max_size: int, max_cost: float, max_padding: float) -> None:
        """Begins with the cheapest items of one request."""
        self._max_size, self._max_cost, self._max_padding = max_size, max_cost, max_padding
        #: An ordered set.
        self.items = {own[0]: None}
        self._highest = own[0][0]
        padding = 0.0
        for item in own[1:max_size]:
            padding += self._added_padding(item)
            if padding > self._max_padding or not self._try_add(item):
                break

    def fill(self, requests: Iterable[list[Item]]) -> None:
        """Adds the items with the nearest costs. Among equal ones, it prefers those of earlier requests."""
        if not self._has_room(self._highest):
            return
        candidates: list[Item] = []
        for items in requests:
            middle = bisect.bisect_left(items, self._highest, key=_cost)
            nearest = items[max(middle - self._max_size, 0) : middle + self._max_size]
            candidates += [item for item in nearest if item not in self.items]
            if len(candidates) >= _MAX_CANDIDATES * self._max_size:
                break
        candidates.sort(key=self._added_padding)
        cheaper = deque(item for item in candidates if item[0] <= self._highest)
        dearer = deque(item for item in candidates if item[0] > self._highest)
        while cheaper or dearer:
            is_cheaper = not dearer or (cheaper and self._added_padding(cheaper[0]) <= self._added_padding(dearer[0]))
            side = cheaper if is_cheaper else dearer
            if not self._try_add(side.popleft()):
                side.clear()

    def _added_padding(self, item: Item) -> float:
        excess = item[0] - self._highest
        return excess * len(self.items) if excess > 0 else -excess

    def _has_room(self, highest: float) -> bool:
        return len(self.items) < self._max_size and (len(self.items) + 1) * highest <= self._max_cost

    def _try_add(self, item: Item) -> bool:
        highest = max(self._highest, item[0])
        if not self._has_room(highest) or self._added_padding(item) > max(self._max_padding, item[0]):
            return False
        self.items[item] = None
        self._highest = highest
        return True
