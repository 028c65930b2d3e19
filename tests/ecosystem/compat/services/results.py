"""Passes large objects to the next stage, which describes and modifies them."""

import zlib
from typing import Any

import numpy as np

from mosec import Runtime, Server, Worker

NUMBERS = np.arange(60_000, dtype=np.float32).reshape(200, 300)
RESULTS = {
    "array": [NUMBERS],
    "Fortran order": [NUMBERS.T],
    "not contiguous": [NUMBERS[::2, ::-1]],
    "read-only": [np.frombuffer(bytes(100_000), np.uint8)],
    "same array twice": [NUMBERS, NUMBERS],
    "shared memory": [NUMBERS, NUMBERS[:100]],
    "buffers": [b"a" * 100_000, bytearray(100_000)],
    "text": ["é" * 100_000],
    "small": [np.float32(1.5), np.arange(3), "text"],
}


def describe(value: Any) -> list[Any]:
    if not isinstance(value, np.ndarray):
        return [repr(value)[:100], len(repr(value))]
    flags = [name for name in ("C_CONTIGUOUS", "F_CONTIGUOUS", "WRITEABLE", "ALIGNED") if value.flags[name]]
    return [str(value.dtype), value.shape, zlib.crc32(value.tobytes()), *flags]


class Create(Worker):
    def forward(self, data: str) -> Any:
        return RESULTS[data]


class Describe(Worker):
    def forward(self, data: list[Any]) -> Any:
        before = [describe(value) for value in data]
        if isinstance(data[0], np.ndarray) and data[0].flags.writeable:
            data[0] += 1
        return before, [describe(value) for value in data]


class DescribePayload(Describe):
    """Has a codec of its own, which modifies the payload."""

    def deserialize_ipc(self, data: Any) -> Any:
        description = [type(data).__name__, len(data), zlib.crc32(data)]
        data += b"more"
        return [str(description), *super().deserialize_ipc(data)]


if __name__ == "__main__":
    server = Server()
    create = Runtime(Create)
    server.register_runtime({"/described": [create, Runtime(Describe)], "/payload": [create, Runtime(DescribePayload)]})
    server.run()
