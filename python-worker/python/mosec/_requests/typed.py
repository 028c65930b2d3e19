"""Converts requests to the annotated type of `forward`, if this type contains a model or is `Upload` (ADR 23)."""

import functools
import json
import re
from collections import abc
from dataclasses import dataclass
from types import NoneType, UnionType
from typing import Any, Literal, Union, get_args, get_origin, is_typeddict

from mosec import _old_names
from mosec._requests import constraints, forms
from mosec._requests.constraints import Validator, contains_upload, create_validator, validators_for
from mosec._results import models
from mosec.context import Query
from mosec.errors import DecodingError, ValidationError
from mosec.upload import Upload
from mosec.worker import Worker, is_default

_LISTS = (list, tuple, set, frozenset, abc.Sequence)
# Types of elements whose value may begin with a bracket.
_ARRAY_LIKE = (str, bytes, Any, object, Literal, *_LISTS)
# A name such as `files[]`, `files[0]` or `options[size]`, with which clients send an element of a list or object.
_ELEMENT_NAME = re.compile(r"([^\[\]]+)\[([^\[\]]*)\]")


def request_type(worker: type[Worker], batching: bool, warn: bool = False) -> Any:
    """Returns the type to which requests are converted, or `None` if the worker gets the result of `deserialize`."""
    if not is_default(worker.deserialize):
        return None
    try:
        type_ = constraints.request_type(worker, batching, warn)
    except Exception:  # the name exists only for type checkers; the OpenAPI document logs a warning
        return None
    if contains_upload(type_) or models.find_model(type_) is not None:
        return type_
    if warn and validators_for(type_):
        constraints.warn_ignored(worker, type_, "make this type a field of a Struct or a pydantic model")
    return None


def check(worker: type[Worker], batching: bool) -> None:
    """Raises an error if the first stage of a route has a type to which requests cannot be converted."""
    worker._check_request_type(batching)
    type_ = request_type(worker, batching, warn=True)
    if type_ is not None and type_ is not Upload:
        try:
            create_validator(type_)
        except Exception as error:
            raise TypeError(f"{worker.__qualname__} cannot convert requests to {type_!r}: {error}") from error


def install(worker: Worker) -> None:
    """Replaces the decoding methods of a worker whose requests are converted. Only first stages call these methods."""
    type_ = request_type(type(worker), worker.max_batch_size > 1)
    if type_ is None or not is_default(worker.deserialize):
        return
    if has_files(type_):
        forms.import_parser()
    decoder = _Decoder(type_)
    worker.deserialize = decoder  # type: ignore[method-assign]
    if is_default(worker.deserialize_query):
        worker.deserialize_query = decoder.decode_query  # type: ignore[method-assign]


def install_for_calls(worker: Worker) -> None:
    """Lets callers send plain values such as dictionaries to a worker that expects a model, as clients do."""
    try:
        type_ = constraints.request_type(type(worker), worker.max_batch_size > 1)
        if models.find_model(type_) is None:
            return
        validator = create_validator(type_)
    except Exception:  # the type exists only for type checkers, or cannot be validated
        return
    deserialize = worker.deserialize_ipc

    def convert(data: bytes) -> Any:
        item = deserialize(data)
        return item if models.is_model(type(item)) else validator.from_form(item)

    vars(worker)["deserialize_ipc"] = convert


def is_single(data: Any) -> bool:
    """Returns whether a decoded request asks for all parts in one response."""
    return (data.get("stream") if isinstance(data, dict) else getattr(data, "stream", None)) is False


def wants_single(worker: Worker, body: bytes) -> bool:
    """Returns whether a converted request has `"stream": false`. Reads the body, because a model may lack the field."""
    if not isinstance(worker.deserialize, _Decoder) or b'"stream"' not in (_to_utf8(body) or body):
        return False
    try:
        return is_single(json.loads(body))
    except (ValueError, RecursionError):  # the body is a form
        return False


def _to_utf8(body: bytes) -> bytes | None:
    """Converts JSON with a byte order mark, or in UTF-16 or UTF-32, which `json.loads` also accepts. Else `None`."""
    encoding = json.detect_encoding(bytes(body[:4]))
    try:
        return None if encoding == "utf-8" else str(body, encoding).encode()
    except UnicodeError:
        return None


@dataclass(frozen=True)
class FormField:
    """The properties of a model's field that decide how the values of a form are converted."""

    is_list: bool
    #: The possible types of the value, or of each value of a list.
    types: tuple[Any, ...]

    @property
    def is_file(self) -> bool:
        return Upload in self.types

    @property
    def is_object(self) -> bool:
        return all(
            models.is_model(type_) or is_typeddict(type_) or (get_origin(type_) or type_) in (dict, abc.Mapping)
            for type_ in self.types
        )


def form_fields(type_: Any) -> dict[str, FormField]:
    """Returns the fields by name. Empty if the type is not a single model."""
    options = _options(type_)
    if len(options) != 1 or not models.is_model(options[0]):
        return {}
    try:
        types = models.field_types(options[0])
    except Exception:  # later stages can have models with types that exist only for type checkers
        return {}
    return {name: _form_field(field_type) for name, field_type in types.items()}


def has_files(type_: Any) -> bool:
    """Returns whether requests of this type contain files."""
    return type_ is Upload or any(field.is_file for field in form_fields(type_).values())


def _form_field(type_: Any) -> FormField:
    options = _options(type_)
    for option in options:
        if (get_origin(option) or option) in _LISTS:
            return FormField(True, _options((get_args(option) or (Any,))[0]))
    return FormField(False, options)


def _options(type_: Any) -> tuple[Any, ...]:
    """Returns the members of a union except `None`, or else the type itself."""
    type_ = models.without_metadata(type_)
    if get_origin(type_) in (Union, UnionType):
        return tuple(option for member in get_args(type_) if member is not NoneType for option in _options(member))
    return (type_,)


class _Decoder:
    """Converts JSON, forms and queries to one type."""

    def __init__(self, type_: Any) -> None:
        self._type = type_
        self._fields = form_fields(type_)

    @functools.cached_property
    def _validator(self) -> Validator:
        """Created for the first request, because later stages can have types that JSON cannot represent."""
        return create_validator(self._type)

    def __call__(self, data: bytes) -> Any:
        if self._type is Upload:
            return _only_file(forms.parse(data, lambda _name: True) or [])
        form = forms.parse(data, self._expects_file) if self._fields else None
        if form is not None:
            return self._from_form(form)
        try:
            return self._validator.from_json(data or b"{}")
        except DecodingError as error:
            if converted := _to_utf8(data):
                return self._validator.from_json(converted)
            for name, field in self._fields.items():
                if field.is_file:
                    raise DecodingError(f"{error}: to send a file, use `curl -F {name}=@PATH`") from None
            raise

    def decode_query(self, query: Query) -> Any:
        form: forms.Form = list(query.pairs)
        return _only_file(form) if self._type is Upload else self._from_form(form)

    def _find_field(self, name: str) -> tuple[str, FormField | None, str | None]:
        """Returns the name of a value's field, the field, and the key of the value if it is part of an object."""
        if name not in self._fields and (element := _ELEMENT_NAME.fullmatch(name)):
            field, key = self._fields.get(element[1]), element[2]
            if field and field.is_list and (not key or key.isdecimal()):
                return element[1], field, None
            if field and field.is_object and not field.is_list and key:
                return element[1], field, key
        return name, self._fields.get(name), None

    def _expects_file(self, name: str) -> bool:
        field = self._find_field(name)[1]
        return field is not None and field.is_file

    def _from_form(self, form: forms.Form) -> Any:
        fields: dict[str, Any] = {}
        for sent_name, value in form:
            name, field, key = self._find_field(sent_name)
            if field is None:
                fields[name] = value
                continue
            if isinstance(value, Upload) and _is_text(sent_name, value, field):
                value = forms.read_text(name, value.data, value.content_type).removeprefix("\ufeff")
            if key is not None:
                if not isinstance(fields.get(name), dict):
                    fields[name] = {}
                fields[name][key] = value
            elif _is_blank(value, field):
                continue
            elif field.is_list:
                fields.setdefault(name, []).extend(_convert_elements(name, value, field))
            elif name in fields and isinstance(value, Upload):
                raise ValidationError(f"Expected one file, got several - at `$.{name}`")
            else:
                fields[name] = _convert(name, value, field)
        return self._validator.from_form(fields)


def _is_blank(value: str | Upload, field: FormField) -> bool:
    """Returns whether the value comes from an input that was left blank. Browsers also send these inputs."""
    if isinstance(value, Upload):
        return not (value.filename or value.data)
    return not value and str not in field.types


def _is_text(name: str, file: Upload, field: FormField) -> bool:
    """Returns whether a file is the value of a field. Browsers and `requests` also give file names to other parts."""
    if field.is_file or Any in field.types or object in field.types or _is_blank(file, field):
        return False
    return field.is_object or file.filename in (name, "blob", "") or forms.is_json(file.content_type)


def _convert_elements(name: str, value: str | Upload, field: FormField) -> list[Any]:
    """Converts a value of a list: one element, or all of them as JSON unless the text could be one element."""
    takes_array = any((get_origin(type_) or type_) in _ARRAY_LIKE for type_ in field.types)
    if isinstance(value, str) and value.lstrip().startswith("[") and not (takes_array or field.is_file):
        return _parse_json(name, value, "an array")
    return [_convert(name, value, field)]


def _parse_json(name: str, text: str, expected: str) -> Any:
    try:
        return json.loads(text)
    except (ValueError, RecursionError) as error:
        raise ValidationError(f"Expected {expected} as JSON: {error} - at `$.{name}`") from None


def _convert(name: str, value: str | Upload, field: FormField) -> Any:
    """Converts the texts that msgspec or pydantic do not convert: the value of a checkbox, and JSON for an object."""
    if value == "on" and field.types == (bool,):
        return True
    if isinstance(value, str) and field.is_object:
        return _parse_json(name, value, "an object")
    return value


def _only_file(form: forms.Form) -> Upload:
    """Returns the only file of a form."""
    field = FormField(False, (Upload,))
    files = [value for _, value in form if isinstance(value, Upload) and not _is_blank(value, field)]
    if len(files) > 1:  # further parts may only describe the file
        files = [file for file in files if file.filename and not forms.is_json(file.content_type)] or files
    if len(files) != 1:
        raise ValidationError(f"Expected a form with one file, got {len(files)} files: use `curl -F file=@PATH`")
    return files[0]


_old_names.add_to(__name__)
