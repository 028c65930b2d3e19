"""Validates and encodes models: msgspec Structs and pydantic models. Imports neither package unless a service does."""

import inspect
import math
import sys
from collections.abc import Callable
from typing import Annotated, Any, get_args, get_origin

from mosec.errors import DecodingError, ValidationError

# Maximum number of pydantic's errors in a response. A long list can have an error for each element.
_MAX_ERRORS = 10


def is_struct(type_: Any) -> bool:
    """Returns whether a type is a msgspec Struct."""
    return is_subclass(get_origin(type_) or type_, "msgspec", "Struct")


def is_pydantic(type_: Any) -> bool:
    """Returns whether a type is a model of pydantic 2 or later."""
    return is_subclass(type_, "pydantic", "BaseModel") and hasattr(type_, "model_validate_json")


def is_model(type_: Any) -> bool:
    return is_struct(type_) or is_pydantic(type_)


def is_subclass(type_: Any, module: str, name: str) -> bool:
    """Returns whether a type is a subclass of a class in a module that is already imported."""
    base = getattr(sys.modules.get(module), name, None)
    return isinstance(type_, type) and isinstance(base, type) and issubclass(type_, base)


def find_model(type_: Any) -> Any:
    """Returns the first model in an annotation such as `list[Model] | None`, or `None` if it has none."""
    if is_model(type_):
        return type_
    return next((model for model in map(find_model, get_args(type_)) if model is not None), None)


def without_metadata(type_: Any) -> Any:
    """Returns `T` for `Annotated[T, ...]`, and other types unchanged."""
    return get_args(type_)[0] if get_origin(type_) is Annotated else type_


def field_types(model: Any) -> dict[str, Any]:
    """Returns the types of a model's fields, by the names that clients use."""
    if is_struct(model):
        return {field.encode_name: field.type for field in sys.modules["msgspec"].structs.fields(model)}
    model.model_rebuild(raise_errors=False)  # resolves types that are defined after the model
    return {
        field.validation_alias if isinstance(field.validation_alias, str) else name: field.annotation
        for name, field in model.model_fields.items()
    }


def field_values(model: Any) -> dict[str, Any]:
    """Returns the values of a model's fields."""
    return sys.modules["msgspec"].structs.asdict(model) if is_struct(type(model)) else dict(model)


def encode(value: Any, simplify: Callable[[Any], Any]) -> bytes | None:
    """Returns a model as JSON, or `None` if the value is not a model. `simplify`: converts values of other types."""
    if is_struct(type(value)):
        return sys.modules["msgspec"].json.encode(value, enc_hook=simplify)
    if not is_pydantic(type(value)):
        return None
    try:
        return value.model_dump_json(by_alias=True).encode()
    except ValueError:
        if "fallback" not in inspect.signature(value.model_dump_json).parameters:  # added in pydantic 2.11
            raise
    return value.model_dump_json(by_alias=True, fallback=simplify).encode()


class StructValidator:
    """Converts requests to a type with msgspec. Raises `DecodingError` or `ValidationError`."""

    def __init__(self, type_: Any) -> None:
        import msgspec

        self._msgspec = msgspec
        self._type = type_
        self._decoder = msgspec.json.Decoder(type_)

    def from_json(self, body: Any) -> Any:
        try:
            return self._decode(body)
        except self._msgspec.ValidationError as error:  # before DecodeError, which is its base class
            raise ValidationError(error) from None
        except (self._msgspec.DecodeError, UnicodeDecodeError, RecursionError) as error:
            raise DecodingError(error) from None

    def from_form(self, fields: dict[str, Any]) -> Any:
        try:
            return self._msgspec.convert(fields, self._type, strict=False, str_keys=True)
        except self._msgspec.ValidationError as error:
            raise ValidationError(error) from None

    def _decode(self, body: Any) -> Any:
        try:
            return self._decoder.decode(body)
        except self._msgspec.ValidationError as error:
            if "got `float`" not in str(error):
                raise
        # In the published schema, `2.0` is an integer, but msgspec only accepts `2`.
        codec = self._msgspec.json
        return self._decoder.decode(codec.encode(codec.Decoder(float_hook=_to_number).decode(body)))


def _to_number(text: str) -> int | float:
    """Converts a JSON number with a fraction or an exponent. Returns an `int` if this is exact."""
    number = float(text)
    if math.isinf(number):
        raise ValueError("Number out of range")
    return int(number) if number.is_integer() and abs(number) <= 2**53 else number


class PydanticValidator:
    """Same as `StructValidator`, with pydantic."""

    def __init__(self, type_: Any) -> None:
        import pydantic

        self._error = pydantic.ValidationError
        self._adapter = pydantic.TypeAdapter(type_)

    def from_json(self, body: Any) -> Any:
        try:
            return self._adapter.validate_json(bytes(body) if isinstance(body, memoryview) else body)
        except self._error as error:
            raise _convert_error(error) from None

    def from_form(self, fields: dict[str, Any]) -> Any:
        try:
            return self._adapter.validate_python(fields, strict=False)
        except self._error as error:
            raise _convert_error(error) from None


def _convert_error(error: Any) -> Exception:
    """Describes pydantic's errors in the format of msgspec."""
    problems = error.errors(include_url=False, include_context=False, include_input=False)
    if problems[0]["type"] == "json_invalid" and not problems[0]["loc"]:
        return DecodingError(problems[0]["msg"])
    texts = []
    for problem in problems[:_MAX_ERRORS]:
        path = "".join(f"[{step}]" if isinstance(step, int) else f".{step}" for step in problem["loc"])
        texts.append(f"{problem['msg']} - at `${path}`" if path else problem["msg"])
    if len(problems) > _MAX_ERRORS:
        texts.append(f"and {len(problems) - _MAX_ERRORS} more")
    return ValidationError("; ".join(texts))
