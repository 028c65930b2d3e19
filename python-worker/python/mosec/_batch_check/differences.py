"""Measures the differences between two answers. Pure."""

import math
from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator
from typing import Any, NamedTuple

#: The keys and indexes that lead to a value in an answer.
Place = tuple[str | int, ...]
#: The keys of a place, without its indexes.
Field = tuple[str, ...]

#: Stands for the value of a key that only the other answer has.
MISSING: Any = object()
# The smallest normal number of float16. Smaller ones have few digits.
_MIN_SCALE = 2.0**-14
# A short array may hold numbers of several kinds. One that is always this many times smaller has its own scale.
_MAX_MIXED_LENGTH = 16
_OTHER_KIND_FACTOR = 20


class Difference(NamedTuple):
    #: A share of the size of the numbers. Infinite for all other values, because rounding cannot explain them.
    size: float
    place: Place
    expected: Any
    found: Any


class Scales:
    """The typical size of the numbers at each place.

    The rounding error of a number near zero is as large as that of its neighbors. The upper quartile is their typical
    size, because a mask or another outlier would raise the mean and hide all differences.
    """

    def __init__(self, values: Iterable[Any]) -> None:
        sizes: dict[Place, list[float]] = defaultdict(list)
        # The largest size at each last index of an array.
        self._columns: dict[Place, dict[int, float]] = defaultdict(dict)
        for value in values:
            for place, leaf in leaves(value):
                if type(leaf) is float and leaf != 0:
                    sizes[_array_of(place)].append(abs(leaf))
                    if place and isinstance(column := place[-1], int):
                        columns = self._columns[_array_of(place)]
                        columns[column] = max(columns.get(column, 0.0), abs(leaf))
        self._typical = {array: sorted(numbers)[(len(numbers) - 1) * 3 // 4] for array, numbers in sizes.items()}

    def differences(self, expected: Any, found: Any, place: Place = ()) -> Iterator[Difference]:
        """Yields a difference for each place with unequal values."""
        if type(expected) is dict and type(found) is dict:
            for key in sorted(expected.keys() | found.keys()):
                yield from self.differences(expected.get(key, MISSING), found.get(key, MISSING), (*place, key))
        elif type(expected) is list and type(found) is list and len(expected) == len(found):
            for index, (left, right) in enumerate(zip(expected, found, strict=True)):
                if left != right:
                    yield from self.differences(left, right, (*place, index))
        elif expected != found:
            yield Difference(self._size(expected, found, place), place, expected, found)

    def largest(self, expected: Any, found: Any) -> Difference | None:
        """Returns the first of the largest differences."""
        return max(self.differences(expected, found), key=lambda difference: difference.size, default=None)

    def are_within(self, limit: float, expected: Any, found: Any) -> bool:
        return all(difference.size <= limit for difference in self.differences(expected, found))

    def _size(self, expected: Any, found: Any, place: Place) -> float:
        # Two integers must be equal, because they may be classes or tokens.
        if {type(expected), type(found)} not in ({float}, {float, int}):
            return math.inf
        return float(abs(expected - found) / max(abs(expected), abs(found), self._scale(place), _MIN_SCALE))

    def _scale(self, place: Place) -> float:
        typical = self._typical.get(_array_of(place), 0.0)
        columns = self._columns.get(_array_of(place), {})
        if place and isinstance(place[-1], int) and len(columns) <= _MAX_MIXED_LENGTH:
            largest = columns.get(place[-1], typical)
            if largest * _OTHER_KIND_FACTOR < typical:
                return largest
        return typical


def leaves(value: Any, place: Place = ()) -> Iterator[tuple[Place, Any]]:
    """Yields all values that contain no others."""
    if type(value) is dict:
        for key in sorted(value):
            yield from leaves(value[key], (*place, key))
    elif type(value) is list:
        for index, item in enumerate(value):
            yield from leaves(item, (*place, index))
    else:
        yield place, value


def without(value: Any, is_ignored: Callable[[Field], bool], field: Field = ()) -> Any:
    """Returns a copy of a value that lacks some fields."""
    if type(value) is dict:
        keys = [key for key in value if not is_ignored((*field, key))]
        return {key: without(value[key], is_ignored, (*field, key)) for key in keys}
    if type(value) is list:
        return [without(item, is_ignored, field) for item in value]
    return value


def field_of(place: Place) -> Field:
    return tuple(step for step in place if isinstance(step, str))


def _array_of(place: Place) -> Place:
    """Removes the indexes at the end, so that all numbers of a vector or a matrix have the same result."""
    while place and isinstance(place[-1], int):
        place = place[:-1]
    return place
