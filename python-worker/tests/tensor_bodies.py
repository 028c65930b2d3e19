"""Writes and reads bodies of the Open Inference Protocol, without the code under test."""

import json
import math
import random
from typing import Any

import numpy as np

HEADER = "inference-header-content-length"
DTYPES = {"BOOL": "?", "FP16": "f2", "FP32": "f4", "FP64": "f8", "BYTES": "O"}
DTYPES |= {f"{kind}{8 * size}": f"{kind[0].lower()}{size}" for kind in ("INT", "UINT") for size in (1, 2, 4, 8)}
#: The header lines for a worker, and the body.
Message = tuple[bytes, bytes]


def random_array(rng: random.Random, datatype: str, shape: list[int]) -> np.ndarray:
    """Returns values from the whole range that JSON can hold."""
    count, dtype = math.prod(shape), np.dtype(DTYPES[datatype])
    if choices := {"BYTES": [b"", b"a\0", "é\n  😀".encode(), b'"\\'], "BOOL": [True, False]}.get(datatype):
        return np.array(rng.choices(choices, k=count), dtype).reshape(shape)
    return np.nan_to_num(np.frombuffer(rng.randbytes(count * dtype.itemsize), dtype)).reshape(shape)


def describe(arrays: dict[str, np.ndarray], *forms: str, **fields: Any) -> tuple[dict[str, Any], bytes]:
    """`forms`: `binary`, `flat` or `nested` for each array."""
    entries, binary = [], b""
    for (name, array), form in zip(arrays.items(), forms or ["binary"] * len(arrays), strict=True):
        datatype = next(key for key, dtype in DTYPES.items() if array.dtype == dtype)
        entries.append({"name": name, "datatype": datatype, "shape": list(array.shape)})
        data = array.tobytes()
        if datatype == "BYTES" and form == "binary":
            data = b"".join(len(text).to_bytes(4, "little") + text for text in array.flat)
        if form == "binary":
            entries[-1]["parameters"] = {"binary_data_size": len(data)}
            binary += data
        else:
            entries[-1]["data"] = (array if form == "nested" and array.ndim else array.ravel()).tolist()
    return fields | {"inputs": entries}, binary


def pack(request: Any, binary: bytes = b"") -> Message:
    text = json.dumps(request, default=bytes.decode).encode()
    return f"{HEADER}:{len(text)}\n".encode() if binary else b"", text + binary


def read(body: bytes, length: str | None) -> tuple[dict[str, Any], dict[str, np.ndarray]]:
    end = int(length or len(body))
    response, rest, arrays = json.loads(body[:end]), body[end:], {}
    for entry in response["outputs"]:
        dtype = DTYPES[entry["datatype"]]
        if "data" in entry:
            values = [text.encode() for text in entry["data"]] if dtype == "O" else entry["data"]
        else:
            size = entry["parameters"]["binary_data_size"]
            data, rest = rest[:size], rest[size:]
            values = [] if dtype == "O" else np.frombuffer(data, dtype)
            while dtype == "O" and data:
                size = 4 + int.from_bytes(data[:4], "little")
                values.append(data[4:size])
                data = data[size:]
        arrays[entry["name"]] = np.array(values, dtype).reshape(entry["shape"])
    assert not rest
    return response, arrays
