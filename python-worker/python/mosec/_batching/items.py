"""Calls the optional methods of a worker that describe its items: `split_request`, `cost` and `join_results`."""

import itertools
import math
import numbers
from collections.abc import Iterable, Mapping
from typing import Any

from mosec._batching.keys import method_names
from mosec.errors import ValidationError
from mosec.log import internal_logger
from mosec.worker import Worker, has_tensors, sends_parts, splits


def needs_groups(worker: Worker) -> bool:
    """Returns whether a batch may need several calls of `forward`. Raises an error if the limits are invalid."""
    if splits(worker):
        _check_limit(worker, "max_request_items")
    elif hasattr(worker, "split_request") != hasattr(worker, "join_results"):
        name = type(worker).__qualname__
        internal_logger().warning("%s does not split requests: define both split_request and join_results", name)
    if worker.max_batch_cost is not None:
        _check_limit(worker, "max_batch_cost")
    return splits(worker) or (worker.max_batch_cost is not None and worker.max_batch_size > 1)


def reject_groups(worker: type[Worker]) -> None:
    """Raises an error if a worker whose requests run independently has settings that only batches use."""
    if has_tensors(worker) and sends_parts(worker):
        raise TypeError(f"{worker.__qualname__} has TensorMixin, which has no streams: return a dict from `forward`")
    if (keys := method_names(worker)) or splits(worker) or worker.max_batch_cost is not None:
        name = f"{keys[0]} with @batch_key" if keys else "split_request" if splits(worker) else "max_batch_cost"
        raise TypeError(
            f"{worker.__qualname__}.{name} has no effect in a StepWorker, with `yield` or with max_concurrency: "
            "remove it, or move this work to an earlier stage"
        )


def split(worker: Worker, request: Any) -> list[Any]:
    """Returns the items of a decoded request."""
    if not splits(worker):
        return [request]
    parts = worker.split_request(request)  # type: ignore[attr-defined]
    if isinstance(parts, str | bytes | bytearray | Mapping) or not isinstance(parts, Iterable):
        raise TypeError(f"split_request returned {type(parts).__name__}, expected a list: for one item, return [item]")
    limit = int(worker.max_request_items)
    items = list(itertools.islice(parts, limit + 1))
    if len(items) > limit:
        raise ValidationError(f"the request has more than {limit} items: send them in several requests")
    return items


def costs(worker: Worker, items: list[Any], payload_size: int) -> list[float]:
    """Returns the cost of each item of one request."""
    if worker.max_batch_cost is None:
        return [1] * len(items)
    if (cost := getattr(worker, "cost", None)) is not None:
        return [_checked_cost(cost(item)) for item in items]
    if not splits(worker):
        return [payload_size]
    return [len(item) if isinstance(item, str | bytes) else payload_size / len(items) for item in items]


def join(worker: Worker, request: Any, results: list[Any]) -> Any:
    """Returns the result of a request. `results`: those of its items."""
    return worker.join_results(request, results) if splits(worker) else results[0]  # type: ignore[attr-defined]


def is_immutable(item: Any) -> bool:
    """Returns true if `forward` certainly cannot modify an item."""
    if type(item) is tuple:
        return all(map(is_immutable, item))
    return type(item) in (str, bytes, int, float)


def _checked_cost(cost: Any) -> float:
    # A tensor with one element is not registered as a number, but converts to one.
    if not hasattr(cost, "__float__") or not 0 <= float(cost) < math.inf:
        raise ValueError(f"cost returned {cost!r:.100}, expected a number that is 0 or more")
    return float(cost)


def _check_limit(worker: Worker, name: str) -> None:
    value = getattr(worker, name)
    if not isinstance(value, numbers.Real) or not 0 < float(value) < math.inf:
        raise ValueError(f"expected a number above 0 as {type(worker).__qualname__}.{name}, found {value!r}")
