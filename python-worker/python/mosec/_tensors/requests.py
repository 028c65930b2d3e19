"""Hot path. Checks and decodes the requests of clients and callers. Pure."""

import json
import math
import re
from collections.abc import Mapping
from dataclasses import dataclass, field
from types import MappingProxyType
from typing import Any

from mosec._tensors import values
from mosec._tensors.signature import Arrays, Signature, Tensor, checked_arrays
from mosec.errors import ClientError

LENGTH_HEADER = "inference-header-content-length"
# Clients write the id first. Without it, the JSON of binary requests seldom changes.
_match_id = re.compile(rb'\{("id": ?"[ !#-\[\]-~]*",)').match
# Enough for texts of all usual lengths, in a few megabytes.
_MAX_HEADS, _MAX_HEAD_BYTES = 1024, 2048
# The size of a body does not limit the other axes of an empty tensor, but a model may allocate memory by them.
_MAX_EMPTY_CELLS = 1 << 20
_UNSUPPORTED = ("shared_memory_region", "sequence_id", "sequence_start", "sequence_end", "classification")
# Parameters for the server, which must not separate batches.
_RESERVED = (*_UNSUPPORTED, "binary_data_output", "priority", "timeout", "triton_enable_empty_final_response")
_KINDS = {list: "a list", dict: "an object", str: "a string", int: "an integer", bool: "true or false"}


@dataclass(slots=True)
class Head:
    """A request without its id and data. Requests with the same JSON share it."""

    rows: int
    #: Equal for requests that may share a call of `forward`.
    key: str
    parameters: Mapping[str, Any]
    #: The selected outputs, and whether each is binary. Empty if the request is from another stage.
    outputs: list[tuple[Tensor, bool]] = field(default_factory=list)
    #: Each input with its shape, and its JSON values or its place in the binary data.
    inputs: list[tuple[Tensor, tuple[int, ...], Any]] = field(default_factory=list)
    binary_bytes: int = 0
    #: False if the first axes of the inputs differ. Such a request counts as one row, and is neither joined nor cut.
    has_rows: bool = True


@dataclass(slots=True)
class TensorRequest:
    """A request, or a slice of its rows. `forward` cannot modify its arrays, so it can run again."""

    head: Head
    arrays: Arrays
    rows: int
    payload_bytes: int = 0
    #: The id as a member of a JSON object, with a comma.
    id: bytes = b""
    #: For the client and the log.
    warning: str | None = None
    #: The request from which this slice was cut.
    whole: "TensorRequest | None" = None
    #: Set if the request has run whole in its own call. These outputs replace those of its slices.
    outputs: Arrays | None = None

    def __len__(self) -> int:
        """The limits of open batches measure a request like its payload."""
        return self.payload_bytes

    def slices(self, max_rows: int) -> list["TensorRequest"]:
        if self.rows <= max_rows or not max_rows:
            return [self]
        return [self.cut(start, min(start + max_rows, self.rows)) for start in range(0, self.rows, max_rows)]

    def cut(self, start: int, end: int) -> "TensorRequest":
        arrays = {name: array[start:end] for name, array in self.arrays.items()}
        return TensorRequest(self.head, arrays, end - start, whole=self)


class Decoder:
    """Raises `ClientError` for all invalid requests."""

    def __init__(self, signature: Signature, max_slices: int) -> None:
        self._signature, self._row_limit = signature, signature.max_rows * max_slices
        self._heads: dict[tuple[bool, bytes] | None, Head] = {}

    def from_arrays(self, given: Any, payload_bytes: int = 0) -> TensorRequest:
        arrays = checked_arrays(self._signature.inputs, given, ClientError)
        head = self._create_head({name: array.shape for name, array in arrays.items()}, {})
        return TensorRequest(head, arrays, head.rows, payload_bytes)

    def from_example(self, example: Any) -> TensorRequest:
        request = self.from_arrays(example)
        request.head.outputs = [(tensor, True) for tensor in self._signature.outputs.values()]
        return request

    def from_body(self, body: memoryview, json_bytes: int) -> TensorRequest:
        if json_bytes > len(body):
            raise ClientError(f"expected at most the body's {len(body)} bytes as {LENGTH_HEADER}, found {json_bytes}")
        found = _match_id(body, 0, json_bytes)
        id_, start = (found[1], found.end()) if found else (b"", 0)
        rest = (not found, body[start:json_bytes].tobytes()) if json_bytes <= _MAX_HEAD_BYTES else None
        if (head := self._heads.get(rest)) is None:
            head, id_ = self._parse(body[:json_bytes])
            if rest and head.binary_bytes and (found or not id_):
                if len(self._heads) >= _MAX_HEADS:
                    self._heads.clear()
                self._heads[rest] = head
        binary, arrays = body[json_bytes:], {}
        if len(binary) != head.binary_bytes:
            names = [tensor.name for tensor, _, data in head.inputs if type(data) is slice]
            problem = f"expected {head.binary_bytes} bytes after the JSON for the binary inputs {names}"
            raise ClientError(f"{problem}, found {len(binary)}: check {LENGTH_HEADER}")
        warning = None
        for tensor, shape, data in head.inputs:
            if type(data) is slice:
                arrays[tensor.name] = values.from_binary(tensor, shape, binary[data])
            else:
                arrays[tensor.name] = values.from_json(tensor, shape, data)
                warning = warning or values.find_wrong_nesting(tensor, shape, data)
        if rest is None:
            head.inputs = []  # lists need many times the memory of arrays
        return TensorRequest(head, arrays, head.rows, len(body), id_, warning)

    def _parse(self, text: memoryview) -> tuple[Head, bytes]:
        try:
            request = values.parse_json(str(text, "utf-8"))
        except (ValueError, RecursionError) as error:
            raise ClientError(f"invalid JSON ({error}): if binary data follows it, check {LENGTH_HEADER}") from None
        parameters, inputs, shapes, end = _parameters(request, "the request"), [], {}, 0
        for entry in _field(request, "inputs", list, "the request"):
            tensor = _find(self._signature.inputs, entry, "an input")
            if tensor.name in shapes:
                raise ClientError(f"expected {tensor.label} once, found it twice")
            shape = shapes[tensor.name] = _shape(tensor, entry)
            if (size := _binary_size(tensor, shape, entry)) is None:
                inputs.append((tensor, shape, _field(entry, "data", list, tensor.label)))
            else:
                inputs.append((tensor, shape, slice(end, end + size)))
                end += size
        is_binary, selected = _field(parameters, "binary_data_output", bool, "the request", False), {}
        for entry in _field(request, "outputs", list, "the request", []):
            tensor = _find(self._signature.outputs, entry, "an output")
            selected[tensor] = _field(_parameters(entry, tensor.label), "binary_data", bool, tensor.label, is_binary)
        head = self._create_head(shapes, {name: value for name, value in parameters.items() if name not in _RESERVED})
        head.outputs = list((selected or dict.fromkeys(self._signature.outputs.values(), is_binary)).items())
        head.inputs, head.binary_bytes = inputs, end
        if request.get("id") is None:
            return head, b""
        return head, b'"id":%b,' % json.dumps(_field(request, "id", str, "the request")).encode()

    def _create_head(self, shapes: dict[str, tuple[int, ...]], parameters: dict[str, Any]) -> Head:
        max_rows, key = self._signature.max_rows, repr(sorted(parameters.items()))
        rows = next(iter(shapes.values()))[0] if max_rows and shapes else 1
        if not self._signature.needs_equal_rows and self._has_other_first_axes(shapes, rows):
            if (longest := max(shape[0] for shape in shapes.values())) > self._row_limit:
                raise ClientError(f"expected at most {self._row_limit} rows for each input, found {longest}")
            return Head(1, key + repr(sorted(shapes.items())), MappingProxyType(parameters), has_rows=False)
        for name, tensor in self._signature.inputs.items():
            if (shape := shapes.get(name)) is None:
                raise ClientError(f"{tensor.label} is missing: expected {tensor.datatype} of the shape {tensor.shape}")
            if max_rows and shape[0] != rows:
                raise ClientError(f"expected {rows} rows for {tensor.label} as for the first input, found {shape[0]}")
            if max_rows and not 0 < rows <= self._row_limit:
                raise ClientError(f"expected 1 to {self._row_limit} rows for {tensor.label}, found {rows}")
            key += repr(shape[1:])
        return Head(rows, key, MappingProxyType(parameters))

    def _has_other_first_axes(self, shapes: dict[str, tuple[int, ...]], rows: int) -> bool:
        """An input need not have rows, such as a list of labels with which each row is compared."""
        is_complete = len(shapes) == len(self._signature.inputs)
        return is_complete and any(shape[0] != rows for shape in shapes.values())


def _field(entry: Any, name: str, kind: type, place: str, default: Any = None) -> Any:
    if type(entry) is not dict:
        raise ClientError(f"expected an object as {place}, found {entry!r:.50}")
    if (value := entry.get(name)) is None:
        value = default
    if type(value) is not kind:
        raise ClientError(f"expected {_KINDS[kind]} as `{name}` of {place}, found {value!r:.50}")
    return value


def _find(tensors: dict[str, Tensor], entry: Any, place: str) -> Tensor:
    if (name := _field(entry, "name", str, place)) not in tensors:
        raise ClientError(f"expected one of {list(tensors)} as the name of {place}, found {name!r:.100}")
    return tensors[name]


def _parameters(entry: Any, place: str) -> dict[str, Any]:
    parameters = _field(entry, "parameters", dict, place, {})
    for name, value in parameters.items():
        if value and name in _UNSUPPORTED:
            raise ClientError(f"the parameter `{name}` of {place} is not supported: remove it")
        if type(value) in (list, dict):
            raise ClientError(f"expected a string, number or boolean as the parameter {name!r:.50} of {place}")
    return parameters


def _shape(tensor: Tensor, entry: dict[str, Any]) -> tuple[int, ...]:
    if (datatype := entry.get("datatype")) != tensor.datatype:
        raise ClientError(f"expected {tensor.datatype} as `datatype` of {tensor.label}, found {datatype!r:.50}")
    shape, cells = tuple(_field(entry, "shape", list, tensor.label)), 1
    tensor.check_shape(shape, ClientError)
    for size, declared in zip(shape, tensor.shape, strict=True):
        if type(size) is not int or not 0 <= size < 1 << 63:
            raise ClientError(f"expected the lengths of the axes as `shape` of {tensor.label}, found {size!r:.50}")
        cells *= size if size and declared < 0 else 1
    if cells > _MAX_EMPTY_CELLS and 0 in shape:
        expected = f"at most {_MAX_EMPTY_CELLS} as the product of the other axes"
        raise ClientError(f"expected {expected} of the empty {tensor.label}, found {list(shape)}")
    return shape


def _binary_size(tensor: Tensor, shape: tuple[int, ...], entry: dict[str, Any]) -> int | None:
    """Returns `None` if the input has JSON data."""
    if "binary_data_size" not in (parameters := _parameters(entry, tensor.label)):
        return None
    if entry.get("data"):
        raise ClientError(f"expected either `data` or `binary_data_size` for {tensor.label}, found both")
    size = _field(parameters, "binary_data_size", int, tensor.label)
    if not 0 <= size < 1 << 63:
        raise ClientError(f"expected a number of bytes as `binary_data_size` of {tensor.label}, found {size!r:.50}")
    if tensor.datatype != "BYTES" and size != (needed := math.prod(shape) * tensor.dtype.itemsize):
        raise ClientError(f"expected {needed} bytes for {tensor.label} with the shape {list(shape)}, found {size}")
    return size
