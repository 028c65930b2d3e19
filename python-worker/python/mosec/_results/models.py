"""Recognizes and encodes models: msgspec Structs and pydantic models. Imports neither package unless a service does."""

import sys
from collections.abc import Callable
from typing import Annotated, Any, get_args, get_origin

from mosec import _old_names, _reflection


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


def encode_model(value: Any, simplify: Callable[[Any], Any]) -> bytes | None:
    """Returns a model as JSON, or `None` if the value is not a model. `simplify`: converts values of other types."""
    if is_struct(type(value)):
        return sys.modules["msgspec"].json.encode(value, enc_hook=simplify)
    if not is_pydantic(type(value)):
        return None
    try:
        return value.model_dump_json(by_alias=True).encode()
    except ValueError:
        if "fallback" not in _reflection.signature(value.model_dump_json).parameters:  # added in pydantic 2.11
            raise
    return value.model_dump_json(by_alias=True, fallback=simplify).encode()


_old_names.add_to(__name__)
