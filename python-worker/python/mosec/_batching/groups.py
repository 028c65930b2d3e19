"""Decides which items of a batch share a call of `forward`, and the order of these calls. Pure."""

from collections.abc import Sequence

#: The index of a request, and the index of an item in this request.
Item = tuple[int, int]


def form_groups(costs: Sequence[Sequence[float]], max_size: int, max_cost: float) -> list[list[Item]]:
    """Returns groups of items with similar costs, in the order in which they run. Takes O(n log n) for n items.

    `costs`: the cost of each item, by request. The size of a group times its highest cost is at most `max_cost`, except
    that an item above this limit runs alone. Groups with items of the cheapest request come first, so that a short
    request does not wait for a long list.
    """
    ranks = {request: rank for rank, request in enumerate(_cheapest_first(costs))}
    items = [(cost, ranks[request], request, index) for request in ranks for index, cost in enumerate(costs[request])]
    groups: list[list[Item]] = []
    for cost, _, request, index in sorted(items):
        if groups and len(groups[-1]) < max_size and (len(groups[-1]) + 1) * cost <= max_cost:
            groups[-1].append((request, index))
        else:
            groups.append([(request, index)])
    return sorted(groups, key=lambda group: min(ranks[request] for request, _ in group))


def _cheapest_first(costs: Sequence[Sequence[float]]) -> list[int]:
    return sorted(range(len(costs)), key=lambda request: sum(costs[request]))
