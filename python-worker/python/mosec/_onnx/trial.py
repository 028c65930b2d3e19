"""Runs an ONNX file with made-up rows, to see whether they affect each other."""

import math
from typing import Any

import numpy as np
import onnxruntime

from mosec._tensors import comparison
from mosec._tensors.signature import Array, Arrays, Tensor

# The row that is compared lies between two others, because a model may read in only one direction.
_ROWS, _MIDDLE = 3, slice(1, 2)
# The length of the other variable axes. Most models for images halve theirs five times.
_LENGTH = 32
# Limits the memory and time of the trial. It is enough for three images of 1,280 by 1,280 pixels.
_MAX_VALUES = 1 << 24
# Makes neighbors large enough to cross the thresholds of a model, but still fits FP16.
_LARGE = 1000


class Trial:
    def __init__(self, session: Any, inputs: list[Tensor], outputs: list[str]) -> None:
        """`outputs`: the names of those that clients get."""
        self._session = session
        self._inputs = inputs
        self._outputs = outputs
        self._random = np.random.default_rng(0)
        #: The number of axes of each output for several rows. Empty unless the trial has passed.
        self.ranks: dict[str, int] = {}

    def find_dependence(self) -> str | None:
        """Returns the reason why rows affect each other. Finds none if the model rejects all made-up rows."""
        if any(math.prod(_shape(tensor)) > _MAX_VALUES for tensor in self._inputs):
            return None
        rows = {tensor.name: self._make_rows(tensor) for tensor in self._inputs}
        together = self._run(rows)
        alone = self._run(comparison.select(rows, _MIDDLE))
        if together is None and alone is None:
            return None
        if together is None or alone is None:
            return "the model accepts only some numbers of rows"
        if reason := comparison.find_wrong_count(together, _ROWS):
            return reason
        if reason := comparison.find_difference(together, _MIDDLE, alone, comparison.OTHER_SIZE):
            return reason
        beside_others = self._run({name: _replace_neighbors(array) for name, array in rows.items()})
        if beside_others is not None:
            reason = comparison.find_wrong_count(beside_others, _ROWS)
            reason = reason or comparison.find_difference(
                together, _MIDDLE, comparison.select(beside_others, _MIDDLE), comparison.SAME_SIZE
            )
        if not reason:
            self.ranks = {name: array.ndim for name, array in together.items()}
        return reason

    def _make_rows(self, tensor: Tensor) -> Array:
        shape = _shape(tensor)
        if tensor.datatype == "BYTES":
            return self._random.choice(np.array(["one", "two words"], object), shape)
        if tensor.dtype.kind == "f":
            return self._random.random(shape).astype(tensor.dtype)
        # Bytes are usually pixels. Other integers may be indices or masks, for which only 0 and 1 are safe.
        end = 256 if tensor.datatype == "UINT8" else 2
        return self._random.integers(0, end, shape).astype(tensor.dtype)

    def _run(self, inputs: Arrays) -> Arrays | None:
        """Returns `None` if the model rejects the inputs."""
        options = onnxruntime.RunOptions()
        options.log_severity_level = 4  # such errors say nothing about the requests of clients
        try:
            return dict(zip(self._outputs, self._session.run(self._outputs, inputs, options), strict=True))
        except Exception:
            return None


def _shape(tensor: Tensor) -> list[int]:
    return [_ROWS, *(size if size >= 0 else _LENGTH for size in tensor.shape[1:])]


def _replace_neighbors(rows: Array) -> Array:
    """Returns a copy in which the first and the last row have very different values."""
    result = rows.copy()
    if rows.dtype.kind == "f":
        result[0] = rows[0] * _LARGE + _LARGE
        result[-1] = rows[-1] * -_LARGE - _LARGE
    elif rows.dtype.hasobject:
        result[0] = "a text with more words"
        result[-1] = ""
    else:
        result[0] = rows[0] == 0
        result[-1] = 1
    return result
