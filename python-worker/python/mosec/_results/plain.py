"""Converts values to the built-in types that JSON and MessagePack have (ADR 34)."""

import dataclasses
import datetime
import enum
import json
import os
import sys
from collections import UserString
from collections.abc import Callable, Iterable, Mapping, MappingView, Sequence, Set
from types import NoneType, SimpleNamespace
from typing import Any

from mosec._hints import results
from mosec._results import models

BINARY = (bytes, bytearray, memoryview)
_SCALARS = frozenset({str, int, float, bool, NoneType})
# Methods that return the values of an array or table: in NumPy, PyTorch and JAX, in Polars, and in Arrow.
_LIST_METHODS = ("tolist", "to_dicts", "to_list", "to_pylist")
# Classes whose text is their value, by module and name.
_TEXT_CLASSES = (("uuid", "UUID"), ("decimal", "Decimal"), ("pandas", "Period"), ("pandas", "Interval"))
# Maximum length of a key in the description of a place. Keys may come from clients.
_MAX_KEY_CHARS = 60


class UnsupportedValueError(TypeError):
    """A value cannot be converted. The text has its type and its place in the result."""

    def __init__(self, value: Any, kind: str = "value") -> None:
        super().__init__()
        self._subject = f"a {kind} of type {type_name(value)}"
        self._advice = results.advice(value) or _advice(value)
        #: Keys and indices from the result to the value.
        self.path: list[Any] = []

    def __str__(self) -> str:
        cause = f" ({self.__cause__})" if self.__cause__ else ""
        return f"cannot encode {self._subject} at `{describe_place(self.path)}`{cause}: {self._advice}"


def _advice(value: Any) -> str:
    if isinstance(value, BINARY):
        return "convert it to Base64, or return Response(data, content_type=...)"
    if hasattr(value, "__next__") or hasattr(value, "__anext__"):
        return "convert it to a list, or write `yield` or `yield from` in `forward` itself for a stream"
    return "convert it to a dict, list, string or number, or override `serialize`"


def type_name(value: Any) -> str:
    """Returns the name of a value's type, with its module unless this is Python itself or the user's script."""
    type_ = type(value)
    is_known = type_.__module__ in ("builtins", "__main__", "__mp_main__")
    return type_.__name__ if is_known else f"{type_.__module__}.{type_.__name__}"


def describe_place(path: Iterable[Any]) -> str:
    """Returns a place in the format of validation errors, such as `$.scores[2]`."""
    steps = (step[:_MAX_KEY_CHARS] if isinstance(step, str) else step for step in path)
    return "$" + "".join(
        f".{step}" if isinstance(step, str) and step.isidentifier() else f"[{json.dumps(step, default=repr)}]"
        for step in steps
    )


def convert(value: Any, kept: tuple[type, ...] = ()) -> Any:
    """Returns a value that has only built-in types, and the types in `kept`. May share lists with `value`.

    Raises `UnsupportedValueError`, or `RecursionError` if the value contains itself.
    """
    type_ = type(value)
    if type_ in _SCALARS or isinstance(value, kept):
        return value
    if type_ is dict:
        keys = [key if type(key) is str else _convert_key(key, kept) for key in value]
        return _to_dict(keys, _convert_items(value.values(), keys, kept), value)
    if type_ is list or type_ is tuple:
        return _convert_items(value, range(len(value)), kept)
    if models.is_model(type_):
        return _convert_model(value, kept)
    simple = simplify(value)
    return simple if _has_only_numbers(value) else convert(simple, kept)


def _convert_items(items: Any, steps: Iterable[Any], kept: tuple[type, ...]) -> Any:
    if _SCALARS.issuperset(map(type, items)):
        return items
    converted = []
    for step, item in zip(steps, items, strict=True):
        try:
            converted.append(convert(item, kept))
        except UnsupportedValueError as error:
            error.path.insert(0, step)
            raise
    return converted


def _convert_key(key: Any, kept: tuple[type, ...]) -> Any:
    try:
        converted = convert(key, kept)
    except UnsupportedValueError:
        raise UnsupportedValueError(key, "key") from None
    if type(converted) not in _SCALARS and not isinstance(converted, kept):
        raise UnsupportedValueError(key, "key")
    return converted


def _to_dict(keys: Iterable[Any], values: Iterable[Any], source: Any) -> dict[Any, Any]:
    """Returns a dictionary. Raises an error if it would lose values of `source`."""
    result = dict(zip(keys, values, strict=True))
    if len(result) != len(source):
        raise UnsupportedValueError(source) from ValueError("several of its keys are equal")
    return result


def _convert_model(model: Any, kept: tuple[type, ...]) -> Any:
    try:
        return simplify(model)
    except UnsupportedValueError:
        convert(models.field_values(model), kept)  # raises an error with the field, if a field is the cause
        raise


def _has_only_numbers(value: Any) -> bool:
    """Returns whether a value is an array or tensor whose list needs no further conversion."""
    if type(value) is getattr(sys.modules.get("numpy"), "ndarray", None):
        return value.dtype.kind in "biuf"
    return _is(value, "torch", "Tensor") and not value.is_complex()


def simplify(value: Any) -> Any:
    """Converts a value to a simpler type, but not the values in it. The hook of encoders for types that they lack."""
    try:
        return _simplify(value)
    except (UnsupportedValueError, RecursionError):
        raise
    except Exception as error:  # such as that of a sparse tensor
        raise UnsupportedValueError(value) from error


def _simplify(value: Any) -> Any:
    if _is(value, "numpy", "ndarray") or _is(value, "numpy", "generic"):
        return _simplify_numpy(value)
    # Subclasses of built-in types come before other kinds, and are read as the module `json` reads them.
    for base, method in ((str, "__str__"), (int, "__int__"), (float, "__float__")):
        if isinstance(value, base):
            return getattr(base, method)(value)
    if isinstance(value, Mapping):
        return dict(value.items())
    if isinstance(value, (list, tuple)):
        return list(value)
    if isinstance(value, (*BINARY, type)):
        raise UnsupportedValueError(value)
    if (encoded := models.encode_model(value, simplify)) is not None:
        return json.loads(encoded)
    return _find_converter(value)(value)


def _find_converter(value: Any) -> Callable[[Any], Any]:
    if isinstance(value, enum.Enum):
        return lambda member: member.value
    if dataclasses.is_dataclass(value):
        return lambda record: {field.name: getattr(record, field.name) for field in dataclasses.fields(record)}
    if hasattr(type(value), "__attrs_attrs__"):
        return lambda record: {field.name: getattr(record, field.name) for field in record.__attrs_attrs__}
    if isinstance(value, SimpleNamespace):
        return vars
    if (pandas := sys.modules.get("pandas")) is not None:
        if value is pandas.NA or value is pandas.NaT:
            return lambda _missing: None
        if isinstance(value, (pandas.DataFrame, pandas.Series)):
            return _simplify_pandas
    if isinstance(value, (datetime.date, datetime.time)):
        return lambda moment: moment.isoformat()
    if isinstance(value, datetime.timedelta):
        return _format_duration
    if isinstance(value, os.PathLike):
        return os.fsdecode
    if isinstance(value, UserString) or any(_is(value, *name) for name in _TEXT_CLASSES):
        return str
    for name in _LIST_METHODS:
        if method := getattr(type(value), name, None):
            return method
    if hasattr(type(value), "__array__"):  # such as a tensor of TensorFlow
        return lambda tensor: tensor.__array__()
    if isinstance(value, (Sequence, MappingView)):
        return list
    if isinstance(value, Set):
        return _sort_if_possible
    raise UnsupportedValueError(value)


def _is(value: Any, module: str, name: str) -> bool:
    return models.is_subclass(type(value), module, name)


def _simplify_numpy(array: Any) -> Any:
    dtype = array.dtype
    # `tolist` returns nanoseconds as integers without a unit, and keeps numbers that are larger than Python's.
    if dtype.kind in "mM" and dtype.name.endswith(("ns]", "ps]", "fs]", "as]")):
        array = array.astype(f"{dtype.kind}8[us]")
    elif dtype.char in "gG":
        array = array.astype(float if dtype.kind == "f" else complex)
    return array.tolist()


def _simplify_pandas(table: Any) -> Any:
    """Returns the rows of a `DataFrame`, or the values of a `Series`. Keeps the index unless it only numbers them."""
    index = table.index
    has_labels = any(name is not None for name in index.names) or (len(index) and index.dtype.kind not in "iu")
    if index.nlevels > 1 and table.ndim == 1:  # its labels are tuples, which cannot be keys
        table = table.to_frame("value" if table.name is None else table.name)
    if table.ndim == 1:
        return _to_dict(index, table.tolist(), table) if has_labels else table.tolist()
    if has_labels and not set(index.names) <= set(table.columns):
        table = table.reset_index()
    columns = table.columns.tolist()
    return [_to_dict(columns, row, table.columns) for row in table.itertuples(index=False, name=None)]


def _format_duration(duration: datetime.timedelta) -> str:
    """Returns a duration in the format of ISO 8601, which the OpenAPI document declares."""
    length = abs(duration)
    days = f"{length.days}D" if length.days else ""
    seconds = f"{length.seconds}.{length.microseconds:06d}".rstrip("0").rstrip(".")
    sign = "-" if duration.days < 0 else ""
    return f"{sign}P{days}" if days and seconds == "0" else f"{sign}P{days}T{seconds}S"


def _sort_if_possible(values: Set[Any]) -> list[Any]:
    """The order of a set differs between processes, but all replicas should send the same response."""
    try:
        return sorted(values)
    except TypeError:
        return list(values)


def encode_binary(encode: Callable[[Any], bytes], value: Any, kept: tuple[type, ...]) -> bytes:
    """Calls an encoder that has `simplify` as its hook, and finds the place if this fails.

    `kept`: further types that the encoder supports.
    """
    try:
        return encode(value)
    except UnsupportedValueError as error:
        try:
            convert(value, BINARY + kept)
        except UnsupportedValueError as with_place:
            raise with_place from with_place.__cause__ or error.__cause__
        raise
