"""Finds out whether the result of a task can still be used.

Before Python 3.14, asyncio has no public way to ask what waits for a task, so this module reads the callbacks of its
futures. If it misses a waiter, the task's call ends with the request that has started it.
"""

import asyncio
import contextlib
import functools
import gc
import itertools
import sys
from collections import deque
from collections.abc import Iterable, Iterator
from types import ModuleType
from typing import Any, NamedTuple

#: Items of a collection that a quick search reads. A worker may keep millions, such as a vocabulary.
NEWEST_ITEMS = 1024
#: The same for a long search, which blocks the event loop for a few milliseconds.
MAX_ITEMS = 50_000
_COLLECTIONS = (dict, list, tuple, deque, set, frozenset)


def with_waiters(task: asyncio.Future[Any]) -> set[asyncio.Future[Any]]:
    """Returns the unfinished futures that wait for a task, directly or through others. Includes the task."""
    found: set[asyncio.Future[Any]] = set()
    unvisited: list[Any] = [task]
    while unvisited:
        future = unvisited.pop()
        if type(future) is asyncio.Queue:  # of `as_completed`
            unvisited += getattr(future, "_getters", ())
        elif _is_future(future) and not future.done() and future not in found:
            found.add(future)
            for callback, _ in getattr(future, "_callbacks", None) or ():
                unvisited += _captured(callback)
            # A task may also deliver its result through a plain future.
            if isinstance(future, asyncio.Task) and (frame := getattr(future.get_coro(), "cr_frame", None)):
                unvisited += [value for value in frame.f_locals.values() if type(value) is asyncio.Future]
    return found


def awaited_by(task: asyncio.Task[Any]) -> asyncio.Future[Any] | None:
    """Returns the future that would be cancelled together with a task."""
    return getattr(task, "_fut_waiter", None)


class Kept(NamedTuple):
    futures: set[asyncio.Future[Any]]
    #: False if a collection has further items.
    is_complete: bool


def kept_by(worker: object, max_items: int = MAX_ITEMS) -> Kept:
    """Returns the futures in the variables of a worker, its class and its module, and in their attributes and items.

    `max_items`: limits the search to the newest items of each collection.
    """
    owners = (worker, type(worker), sys.modules.get(type(worker).__module__))
    values = [value for owner in owners for value in _attributes(owner)]
    values += [inner for value in values if type(value) is not ModuleType for inner in _attributes(value)]
    # A dictionary with only texts and numbers is not tracked.
    collections = [value for value in values if issubclass(type(value), _COLLECTIONS) and gc.is_tracked(value)]
    is_complete = True
    items: list[Any] = []
    for collection in collections:
        for newest in _newest_items(collection, max_items + 1):
            is_complete = is_complete and len(newest) <= max_items
            if any(kind is tuple or issubclass(kind, asyncio.Future) for kind in set(map(type, newest))):
                items += filter(gc.is_tracked, newest)
    items += [field for item in items if type(item) is tuple for field in item[:4]]  # such as a time and a task
    return Kept(set(filter(_is_future, values + items)), is_complete)


def _is_future(value: object) -> bool:
    return issubclass(type(value), asyncio.Future)  # `isinstance` would make a lazy proxy load its object


def _captured(callback: Any) -> Iterator[Any]:
    """Yields the objects that a callback can complete or wake."""
    if isinstance(callback, functools.partial):
        yield from callback.args
    owner = getattr(callback, "__self__", None)
    yield owner
    if type(owner).__module__.startswith("asyncio."):  # a `TaskGroup`, or the iterator of `as_completed`
        yield from _attributes(owner)
    for cell in getattr(callback, "__closure__", None) or ():
        with contextlib.suppress(ValueError):  # the variable has no value
            yield cell.cell_contents


def _attributes(owner: object) -> Iterable[Any]:
    try:
        return list(object.__getattribute__(owner, "__dict__").values())
    except Exception:  # it has none, or its class computes them
        return ()


def _newest_items(collection: Any, count: int) -> list[list[Any]]:
    """Returns one list, or for a dictionary its keys and its values."""
    kind = type(collection)
    with contextlib.suppress(Exception):  # another thread changes it, or a subclass cannot be reversed
        parts: list[Iterator[Any]]
        if issubclass(kind, dict):
            parts = [reversed(dict.keys(collection)), reversed(dict.values(collection))]
        elif issubclass(kind, (set, frozenset)):
            parts = [iter(collection)]
        else:
            parts = [reversed(collection)]
        return [list(itertools.islice(part, count)) for part in parts]
    return []
