"""Hot path. Converts the elements of one tensor from and to JSON and binary data. Pure."""

import json
import math
import operator
import struct
from itertools import accumulate, chain
from typing import Any

import numpy as np

from mosec._native import encode_json
from mosec._tensors.signature import Array, Tensor
from mosec.errors import ClientError


class _Literal(float):
    """`NaN` or `Infinity`, which Triton's clients send. In contrast, `1e999` is out of range."""


parse_json = json.JSONDecoder(parse_constant=_Literal).decode
# The types in JSON for each kind of NumPy's types.
_JSON_TYPES: dict[str, set[type]] = {"b": {bool}, "i": {int}, "u": {int}, "f": {int, float, _Literal}, "O": {str}}
# Precedes each element of a `BYTES` tensor.
_LENGTH = struct.Struct("<I")
# Below this size, a copy is faster than a view.
_MIN_VIEW_BYTES = 16 * 1024
_ADVICE = "which JSON cannot hold: ask for binary data with the parameter `binary_data`"


def from_json(tensor: Tensor, shape: tuple[int, ...], data: list[Any]) -> Array:
    """`data`: flat, or nested in lists of equal lengths."""
    while (types := set(map(type, data))) == {list} and len(set(map(len, data))) == 1:
        data = list(chain.from_iterable(data))
    kind = tensor.dtype.kind
    if list in types:
        raise ClientError(f"expected lists of equal lengths as the data of {tensor.label} with the shape {list(shape)}")
    if len(data) != (count := math.prod(shape)):
        raise ClientError(f"expected {count} values for {tensor.label} with the shape {list(shape)}, found {len(data)}")
    if wrong := types - _JSON_TYPES[kind]:
        raise _invalid(tensor, next(value for value in data if type(value) in wrong))
    if kind in "iu" and data:
        end = 1 << (8 * tensor.dtype.itemsize - (kind == "i"))
        for value in (min(data), max(data)):
            if not (-end if kind == "i" else 0) <= value < end:
                raise _invalid(tensor, value)
    try:
        with np.errstate(all="ignore"):
            array = np.array([text.encode() for text in data] if kind == "O" else data, tensor.dtype)
    except UnicodeEncodeError as error:
        raise _invalid(tensor, error.object) from None
    except OverflowError:
        raise _invalid(tensor, max((value for value in data if type(value) is int), key=abs)) from None
    for index in np.isinf(array).nonzero()[0] if kind == "f" else ():
        if type(data[index]) is not _Literal:
            raise _invalid(tensor, data[index])
    return array.reshape(shape)


def find_wrong_nesting(tensor: Tensor, shape: tuple[int, ...], data: Any) -> str | None:
    """Returns a warning if the lists that `from_json` has accepted contradict the shape.

    Lists that only join or divide axes, such as one flat list for each image, leave no doubt about the order.
    """
    nesting = []
    while type(data) is list and data:
        nesting.append(len(data))
        data = data[0]
    if len(nesting) < 2 or 0 in shape:
        return None
    # The numbers of lists at each depth.
    found = set(accumulate(nesting, operator.mul)) - {1}
    expected = set(accumulate(shape, operator.mul)) - {1}
    if found <= expected or found >= expected:
        return None
    problem = f"the data of {tensor.label} is nested as {nesting}, but was reshaped to its `shape` {list(shape)}"
    return f"{problem}: transpose the data, or correct the shape"


def from_binary(tensor: Tensor, shape: tuple[int, ...], data: memoryview) -> Array:
    """Returns numbers as a view, which may be unaligned. Their size must have been checked."""
    if tensor.datatype == "BOOL":  # `perf_analyzer` sends random bytes, but NumPy relies on 0 and 1
        return np.ndarray(shape, np.uint8, data).astype(bool)
    if tensor.datatype != "BYTES":
        return np.ndarray(shape, tensor.dtype, data)
    texts: list[bytes] = []
    count, end = math.prod(shape), 0
    while len(texts) < count and end + _LENGTH.size * (count - len(texts)) <= len(data):
        start = end + _LENGTH.size
        end = start + _LENGTH.unpack_from(data, end)[0]
        texts.append(data[start:end].tobytes())
    if len(texts) != count or end != len(data):
        expected = f"{count} strings in the {len(data)} bytes of {tensor.label}"
        raise ClientError(f"expected {expected}: the shape counts strings, and each follows its length in 4 bytes")
    return np.array(texts, object).reshape(shape)


def to_json(tensor: Tensor, array: Array) -> bytes:
    if array.dtype.kind == "f" and not np.isfinite(array).all():
        raise ClientError(f"{tensor.label} has NaN or infinity, {_ADVICE}")
    try:
        data = [text.decode() for text in array.flat] if tensor.datatype == "BYTES" else array.ravel().tolist()
    except UnicodeDecodeError:
        raise ClientError(f"{tensor.label} has bytes that are not UTF-8, {_ADVICE}") from None
    text = encode_json(data)  # much faster than `json`, but indented
    return text.replace(b"\n  ", b"")[:-2] + b"]" if text and data else json.dumps(data, separators=(",", ":")).encode()


def to_binary(tensor: Tensor, array: Array) -> bytes | memoryview:
    if tensor.datatype == "BYTES":
        return b"".join([piece for text in array.flat for piece in (_LENGTH.pack(len(text)), text)])
    return array.tobytes() if array.nbytes < _MIN_VIEW_BYTES else array.ravel().view(np.uint8).data


def _invalid(tensor: Tensor, value: Any) -> ClientError:
    return ClientError(f"expected values that fit {tensor.datatype} for {tensor.label}, found {value!r:.50}")
