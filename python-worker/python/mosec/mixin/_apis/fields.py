"""Checks requests against the schemas that the OpenAPI document shows for them."""

import reprlib
from typing import Any

from mosec.errors import ValidationError

Json = dict[str, Any]

TEXT: Json = {"type": "string"}
FLAG: Json = {"type": "boolean"}
OBJECT: Json = {"type": "object"}
COUNT: Json = {"type": "integer", "minimum": 1}

_TYPES: dict[str, tuple[type | tuple[type, ...], str]] = {
    "string": (str, "a text"),
    "boolean": (bool, "true or false"),
    "integer": (int, "a whole number"),
    "number": ((int, float), "a number"),
    "array": ((list, tuple), "a list"),
    "object": (dict, "an object"),
}


def number(minimum: float, maximum: float) -> Json:
    return {"type": "number", "minimum": minimum, "maximum": maximum}


def one_of(*names: str) -> Json:
    return TEXT | {"enum": list(names)}


def list_of(item: Json) -> Json:
    return {"type": "array", "items": item}


def record(*required: str, **properties: Json) -> Json:
    return OBJECT | {"properties": properties, "required": list(required)}


def or_text(schema: Json) -> Json:
    return schema | {"type": ["string", schema["type"]]}


def read(value: Any, schema: Json, place: str = "") -> Any:
    """Returns a checked value. Records lose their fields with null, which clients send for options that are not set.

    Knows only the keywords that this package uses.
    """
    kinds = [schema["type"]] if isinstance(schema["type"], str) else schema["type"]
    if "integer" in kinds and isinstance(value, float) and value.is_integer():
        value = int(value)
    if not any(isinstance(value, _TYPES[kind][0]) and isinstance(value, bool) == (kind == "boolean") for kind in kinds):
        raise invalid(" or ".join(_TYPES[kind][1] for kind in kinds), place, value)
    if "enum" in schema and value not in schema["enum"]:
        raise invalid(f"one of {', '.join(schema['enum'])}", place, value)
    if isinstance(value, str):
        _check_range(len(value), schema.get("minLength"), schema.get("maxLength"), place, "a length of ")
        check_characters(value, place)
    elif isinstance(value, list | tuple):
        _check_range(len(value), schema.get("minItems"), schema.get("maxItems"), place, "a length of ")
        return [read(item, schema["items"], f"{place}[{index}]") for index, item in enumerate(value)]
    elif isinstance(value, int | float):
        _check_range(value, schema.get("minimum"), schema.get("maximum"), place, "")
        if "number" in kinds:
            return float(value)  # transformers rejects a temperature of type `int`
    elif "properties" in schema:
        value = {name: field for name, field in value.items() if field is not None}
        for name, field_schema in schema["properties"].items():
            if name in value or name in schema["required"]:
                value[name] = read(value.get(name), field_schema, f"{place}.{name}" if place else name)
    return value


def pick(fields: Json, *names: str) -> Json:
    """Returns those of the named fields that exist."""
    return {name: fields[name] for name in names if name in fields}


def check_characters(text: str, place: str) -> None:
    # JSON can contain half of a surrogate pair. A tokenizer would then fail, with the texts of other requests.
    try:
        text.encode()
    except UnicodeEncodeError as error:
        raise ValidationError(f"`{place}` has half of a character at {error.start}: remove it") from None


def invalid(expected: str, place: str, value: Any) -> ValidationError:
    found = "nothing" if value is None else reprlib.repr(value)
    return ValidationError(f"expected {expected} as {f'`{place}`' if place else 'the request'}, found {found:.80}")


def unsupported(place: str, value: Any, fix: str = "leave it out") -> ValidationError:
    return ValidationError(f"this model does not support {reprlib.repr(value):.80} as `{place}`: {fix}")


def _check_range(value: float, minimum: float | None, maximum: float | None, place: str, prefix: str) -> None:
    if minimum is not None and not value >= minimum:  # also rejects NaN
        raise invalid(f"{prefix}at least {minimum}", place, value)
    if maximum is not None and value > maximum:
        raise invalid(f"{prefix}at most {maximum}", place, value)
