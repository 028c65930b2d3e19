"""Compares the outputs that a row gets in different calls. Pure."""

import numpy as np

from mosec._tensors.signature import Array, Arrays

#: The tolerance between calls with different numbers of rows, as a share of the largest value. Such calls use different
#: kernels, whose rounding adds up to almost this much in a deep model with FP16 or INT8.
OTHER_SIZE = 1e-2
#: The same between calls of equal shapes, which round in the same way.
SAME_SIZE = 1e-5
# Rounding in earlier layers remains if all values of an output are close to zero.
_MIN_DIFFERENCE = 1e-5


def select(arrays: Arrays, rows: slice) -> Arrays:
    return {name: array[rows] for name, array in arrays.items()}


def find_wrong_count(outputs: Arrays, rows: int) -> str | None:
    """Describes the first output that does not have one row for each row of the inputs."""
    for name, array in outputs.items():
        if array.shape[:1] != (rows,):
            return f"output {name!r} has the shape {list(array.shape)} if the first axis of the inputs is {rows}"
    return None


def find_difference(together: Arrays, row: slice, other: Arrays, tolerance: float) -> str | None:
    """Describes the first output in which one row of `together` differs from its result in another call."""
    for name, array in together.items():
        expected = array[row]
        found = other[name]
        if found.ndim + 1 == expected.ndim:  # `squeeze()` has removed the axis of the only row
            found = found[np.newaxis]
        if found.shape != expected.shape:
            return f"the shape of output {name!r} depends on the other rows of a call"
        if not _is_close(found, expected, tolerance, array):
            return f"output {name!r} depends on the other rows of a call, or is random"
    return None


def _is_close(found: Array, expected: Array, tolerance: float, all_rows: Array) -> bool:
    if found.dtype.kind != "f":
        # Rounding can change a few classes of a large map, such as that of the pixels of an image.
        return int(np.count_nonzero(found != expected)) <= tolerance * found.size
    largest = float(np.abs(all_rows[np.isfinite(all_rows)]).max(initial=0))
    limit = max(tolerance * largest, _MIN_DIFFERENCE)
    return np.allclose(found.astype(float), expected.astype(float), rtol=0, atol=limit, equal_nan=True)
