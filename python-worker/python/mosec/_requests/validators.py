"""Converts JSON and forms to models, with msgspec or pydantic."""

import math
from typing import Any

from mosec.errors import DecodingError, ValidationError

# Maximum number of pydantic's errors in a response. A long list can have an error for each element.
_MAX_ERRORS = 10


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
