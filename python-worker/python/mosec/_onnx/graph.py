"""Reads the operators of an ONNX file and their connections, which ONNX Runtime does not show.

The package `onnx` would be another requirement, and would load all weights a second time. The numbers of the fields are
those of `onnx.proto`.
"""

import array
import mmap
from collections.abc import Iterator
from dataclasses import dataclass, field

# The wire types of Protobuf, and the sizes of those that have a fixed one.
_VARINT, _WITH_LENGTH = 0, 2
_FIXED_SIZES = {1: 8, 5: 4}
# The attributes that hold graphs. The others are not read, because a forest of trees has millions of values in them.
_GRAPH_ATTRIBUTES = ("body", "then_branch", "else_branch")
# The attributes with integers that are read. `value` is that of a constant.
_INTEGER_ATTRIBUTES = ("axis", "axes", "value", "value_int", "value_ints")
_INTEGER_TYPES = {6: "i", 7: "q"}
# Larger tensors are no lists of axes.
_MAX_TENSOR_BYTES = 512


@dataclass
class Node:
    operator: str
    domain: str
    #: An empty name stands for an omitted input.
    inputs: list[str]
    outputs: list[str]
    attribute_names: list[str] = field(default_factory=list)
    integers: dict[str, list[int]] = field(default_factory=dict)
    bodies: list["Graph"] = field(default_factory=list)


@dataclass
class Graph:
    inputs: list[str]
    outputs: list[str]
    #: Each node follows those whose outputs it reads.
    nodes: list[Node]
    #: The small initializers with integers.
    constants: dict[str, list[int]] = field(default_factory=dict)


@dataclass
class Model:
    graph: Graph
    #: The operators that the file defines itself, by domain and name.
    functions: dict[tuple[str, str], Graph]


def read_model(path: str) -> Model | None:
    """Returns `None` if the file has another format, such as `.ort`."""
    with open(path, "rb") as file, mmap.mmap(file.fileno(), 0, access=mmap.ACCESS_READ) as data:
        model = _Message(data, 0, len(data))
        try:
            functions = {(each.text(10), each.text(1)): _read_function(each) for each in model.fields(25)}
            return Model(_read_graph(next(model.fields(7))), functions)
        except (ValueError, LookupError, StopIteration):
            return None


@dataclass
class _Message:
    """The place of a message or another value in the file."""

    data: mmap.mmap
    start: int
    end: int

    def fields(self, number: int) -> Iterator["_Message"]:
        """Yields the values with this number."""
        position = self.start
        while position < self.end:
            tag, start = self._read_varint(position)
            wire_type = tag & 7
            if wire_type == _VARINT:
                _, position = self._read_varint(start)
            elif wire_type == _WITH_LENGTH:
                length, start = self._read_varint(start)
                position = start + length
            else:
                position = start + _FIXED_SIZES[wire_type]
            if tag >> 3 == number:
                yield _Message(self.data, start, position)

    def integers(self, number: int) -> list[int]:
        """Returns the integers with this number, which may be packed."""
        values = []
        for each in self.fields(number):
            position = each.start
            while position < each.end:
                value, position = self._read_varint(position)
                values.append(value - (1 << 64) if value >> 63 else value)
        return values

    def texts(self, number: int) -> Iterator[str]:
        return (self.data[each.start : each.end].decode() for each in self.fields(number))

    def text(self, number: int) -> str:
        return next(self.texts(number), "")

    def _read_varint(self, position: int) -> tuple[int, int]:
        """Returns a number, and the position after it."""
        value = 0
        for shift in range(0, 64, 7):
            byte = self.data[position]
            position += 1
            value |= (byte & 0x7F) << shift
            if byte < 0x80:
                return value, position
        raise ValueError("a number has more than 64 bits")


def _read_graph(graph: _Message) -> Graph:
    inputs = [each.text(1) for each in graph.fields(11)]
    outputs = [each.text(1) for each in graph.fields(12)]
    constants = {each.text(8): values for each in graph.fields(5) if (values := _read_integers(each))}
    return Graph(inputs, outputs, [_read_node(each) for each in graph.fields(1)], constants)


def _read_integers(tensor: _Message) -> list[int]:
    """Returns no values if the tensor is large, or has another type."""
    if tensor.end - tensor.start > _MAX_TENSOR_BYTES:
        return []
    code = _INTEGER_TYPES.get(sum(tensor.integers(2)))
    if code is None:
        return []
    raw = b"".join(tensor.data[each.start : each.end] for each in tensor.fields(9))
    return tensor.integers(5) + tensor.integers(7) + array.array(code, raw).tolist()


def _read_function(function: _Message) -> Graph:
    nodes = [_read_node(each) for each in function.fields(7)]
    return Graph(list(function.texts(4)), list(function.texts(5)), nodes)


def _read_node(message: _Message) -> Node:
    node = Node(message.text(4), message.text(7), list(message.texts(1)), list(message.texts(2)))
    for attribute in message.fields(5):
        name = attribute.text(1)
        node.attribute_names.append(name)
        if name in _GRAPH_ATTRIBUTES:
            node.bodies += [_read_graph(each) for each in attribute.fields(6)]
        elif name in _INTEGER_ATTRIBUTES:
            of_tensor = [value for tensor in attribute.fields(5) for value in _read_integers(tensor)]
            node.integers[name] = attribute.integers(3) + attribute.integers(8) + of_tensor
    return node
