"""Writes a tiny ONNX file without the package `onnx`."""

from pathlib import Path

#: Types of elements in ONNX.
FLOAT, STRING = 1, 8


def write_onnx(path: Path, operator: str = "Neg", element: int = FLOAT, rows: int | bytes = b"n") -> str:
    """Writes the Protobuf of a model that computes `y` from `x`. All numbers and lengths fit into one byte."""

    def field(number: int, value: int | bytes) -> bytes:
        return bytes([number << 3, value]) if isinstance(value, int) else bytes([number << 3 | 2, len(value)]) + value

    shape = field(1, field(1 if isinstance(rows, int) else 2, rows)) + field(1, field(1, 2))
    kind = field(2, field(1, field(1, element) + field(2, shape)))
    node = field(1, b"x") * (2 if operator == "MatMul" else 1) + field(2, b"y") + field(4, operator.encode())
    graph = field(1, node) + field(2, b"g") + field(11, field(1, b"x") + kind) + field(12, field(1, b"y") + kind)
    path.write_bytes(field(1, 8) + field(7, graph) + field(8, field(2, 17)))
    return str(path)
