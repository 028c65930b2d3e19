"""Reads the operators of an ONNX file and their connections, which ONNX Runtime does not show.

The package `onnx` would be another requirement, and would load all weights a second time. The numbers of the fields are
those of `onnx.proto`.
"""

import mmap
from collections.abc import Iterator
from dataclasses import dataclass, field

# The wire types of Protobuf, and the sizes of those that have a fixed one.
_VARINT, _WITH_LENGTH = 0, 2
_FIXED_SIZES = {1: 8, 5: 4}
# The attributes that hold graphs. The others are not read, because a forest of trees has millions of values in them.
_GRAPH_ATTRIBUTES = ("body", "then_branch", "else_branch")


@dataclass
class Node:
    operator: str
    domain: str
    #: An empty name stands for an omitted input.
    inputs: list[str]
    outputs: list[str]
    attribute_names: list[str] = field(default_factory=list)
    bodies: list["Graph"] = field(default_factory=list)


@dataclass
class Graph:
    inputs: list[str]
    outputs: list[str]
    #: Each node follows those whose outputs it reads.
    nodes: list[Node]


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
    """The place of a message or a string in the file."""

    data: mmap.mmap
    start: int
    end: int

    def fields(self, number: int) -> Iterator["_Message"]:
        """Yields the messages or strings with this number."""
        position = self.start
        while position < self.end:
            tag, position = self._read_varint(position)
            wire_type = tag & 7
            if wire_type == _VARINT:
                _, position = self._read_varint(position)
            elif wire_type == _WITH_LENGTH:
                length, start = self._read_varint(position)
                position = start + length
                if tag >> 3 == number:
                    yield _Message(self.data, start, position)
            else:
                position += _FIXED_SIZES[wire_type]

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
    return Graph(inputs, outputs, [_read_node(each) for each in graph.fields(1)])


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
    return node
