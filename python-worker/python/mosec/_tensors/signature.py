"""Reads the tensors that a worker declares, compares arrays with them, and describes them to clients."""

from collections.abc import Mapping
from typing import Any

import numpy as np

from mosec.errors import MosecError

Array = np.ndarray[Any, Any]
Arrays = dict[str, Array]

_INTEGERS = {f"{kind}{bits}": f"{kind.lower()}{bits}" for kind in ("UINT", "INT") for bits in (8, 16, 32, 64)}
_DTYPES = {"BOOL": "bool", **_INTEGERS, "FP16": "float16", "FP32": "float32", "FP64": "float64", "BYTES": "object"}


class Tensor:
    """A declared input or output."""

    def __init__(self, kind: str, name: str, datatype: str, shape: list[int], is_exact: bool = True) -> None:
        self.name, self.datatype, self.shape = name, datatype, shape
        self.label, self.dtype = f"{kind} {name!r}", np.dtype(_DTYPES[datatype])
        self._is_exact = is_exact
        self._fixed = [(axis, size) for axis, size in enumerate(shape) if size >= 0]

    def check_shape(self, shape: tuple[int, ...], error: type[MosecError]) -> None:
        if not self._is_exact:
            return
        if len(shape) != len(self.shape) or (self._fixed and any(shape[axis] != size for axis, size in self._fixed)):
            hint = ": add the axis of rows" if len(shape) + 1 == len(self.shape) and self.shape[0] < 0 else ""
            raise error(f"expected the shape {self.shape} for {self.label}, found {list(shape)!r:.100}{hint}")

    def to_array(self, value: Any, error: type[MosecError], is_one_row: bool = False) -> Array:
        """Checks a value from user code. Never changes the type of numbers.

        `is_one_row`: restores the axis of rows, which `squeeze()` removes only from a call with one row.
        """
        try:
            if self.datatype == "BYTES":
                texts = np.asarray(value, object)
                items = [text.encode() if isinstance(text, str) else b"".join((text,)) for text in texts.flat]
                value = np.array(items, object).reshape(texts.shape)
            elif type(value) is not np.ndarray:
                value = np.asarray(value.detach().cpu() if hasattr(value, "detach") else value)
        except (TypeError, ValueError) as cause:
            raise error(f"expected an array of {self.datatype} for {self.label}: {cause}") from None
        if value.dtype != self.dtype:
            raise error(f'expected {self.datatype} for {self.label}, found {value.dtype}: use astype("{self.dtype}")')
        if is_one_row and value.ndim + 1 == len(self.shape):
            value = value[np.newaxis]
        self.check_shape(value.shape, error)
        return value


class Signature:
    def __init__(self, worker: Any) -> None:
        """Raises `TypeError` if the worker's `inputs` or `outputs` are invalid."""
        #: Zero if the tensors have no axis of rows.
        self.max_rows: int = worker.max_batch_size if worker.max_batch_size > 1 else 0
        self.checks_rows = self.max_rows > 0 and worker.check_rows is True  # older classes may use this name
        #: Whether all inputs of a request must have the same first axis.
        self.needs_equal_rows: bool = not self.checks_rows or getattr(worker, "_mosec_needs_equal_rows", False)
        self.inputs, self.outputs = self._read(worker, "input"), self._read(worker, "output")

    def metadata(self, model: str) -> dict[str, Any]:
        inputs, outputs = (
            [{"name": each.name, "datatype": each.datatype, "shape": each.shape} for each in tensors.values()]
            for tensors in (self.inputs, self.outputs)
        )
        return {"name": model, "versions": ["1"], "platform": "python", "inputs": inputs, "outputs": outputs}

    def config(self, model: str) -> dict[str, Any]:
        """Returns the configuration in Triton's form, whose shapes omit the axis of rows."""

        def describe(tensor: Tensor) -> dict[str, Any]:
            data_type = "TYPE_" + tensor.datatype.replace("BYTES", "STRING")
            return {"name": tensor.name, "data_type": data_type, "dims": tensor.shape[bool(self.max_rows) :]}

        config = {"name": model, "platform": "python", "backend": "python", "max_batch_size": self.max_rows}
        config |= {"input": [*map(describe, self.inputs.values())], "output": [*map(describe, self.outputs.values())]}
        return config | ({"dynamic_batching": {}} if self.max_rows else {})

    def _read(self, worker: Any, kind: str) -> dict[str, Tensor]:
        declared, place = getattr(worker, f"{kind}s"), f"{type(worker).__qualname__}.{kind}s"
        expected = f'expected a dict such as {{"x": ("FP32", [-1, 3])}} as {place}'
        if not isinstance(declared, Mapping) or not declared:
            raise TypeError(f"{expected}, found {declared!r:.100}")
        tensors = {}
        for name, value in declared.items():
            match name, value:
                case str(), [str(datatype), [*shape]] if all(isinstance(n, int | np.integer) and n > -2 for n in shape):
                    if datatype not in _DTYPES:
                        raise TypeError(f"expected one of {', '.join(_DTYPES)} in {place}, found {datatype!r}")
                    if self.max_rows and shape[:1] != [-1]:
                        problem = f"{name!r} in {place} has the shape {shape}, but batches need -1 as the first axis"
                        raise TypeError(f"{problem}: remove max_batch_size, or let the model take any number of rows")
                    is_exact = declared is not getattr(worker, "_mosec_inferred_outputs", None)
                    tensors[name] = Tensor(kind, name, datatype, list(map(int, shape)), is_exact)
                case _:
                    raise TypeError(f"{expected}, found {name!r}: {value!r:.100}")
        return tensors


def checked_arrays(
    tensors: dict[str, Tensor], values: Any, error: type[MosecError], is_one_row: bool = False
) -> Arrays:
    """Returns the declared arrays among the values from a caller, an example or `forward`."""
    if type(values) is not dict and not isinstance(values, Mapping):
        raise error(f"expected a dict with the arrays {list(tensors)}, found {type(values).__name__}")
    arrays = {}
    for name, tensor in tensors.items():
        if name not in values:
            raise error(f"{tensor.label} is missing: expected {list(tensors)}, found {list(values)!r:.200}")
        arrays[name] = tensor.to_array(values[name], error, is_one_row)
    return arrays
