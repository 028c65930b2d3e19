"""Selects the validator of a request from its models, and from constraints such as `Annotated[int, Meta(ge=1)]`."""

from typing import Any, get_args

from mosec._requests import annotations
from mosec._requests.validators import PydanticValidator, StructValidator
from mosec._results import models
from mosec.log import internal_logger
from mosec.upload import Upload
from mosec.worker import Worker

Validator = StructValidator | PydanticValidator

_META_LIMITS = ("gt", "ge", "lt", "le", "multiple_of", "pattern", "min_length", "max_length", "tz")


def request_type(worker: type[Worker], batching: bool, warn: bool = False) -> Any:
    """Returns the type of one request, with its constraints if they can be checked.

    Other constraints are not an error, because services of earlier releases run with them.
    """
    type_ = annotations.request_type(worker, batching, with_metadata=True)
    if needed := validators_for(type_):
        try:
            if needed != {type(create_validator(type_))}:
                raise TypeError("use either msgspec or pydantic")
            return type_
        except Exception as error:
            if warn:
                warn_ignored(worker, type_, str(error))
    return annotations.request_type(worker, batching)


def warn_ignored(worker: type[Worker], type_: Any, remedy: str) -> None:
    internal_logger().warning("%s ignores the constraints in %r: %s", worker.__qualname__, type_, remedy)


def create_validator(type_: Any) -> Validator:
    if (model := models.find_model(type_)) is not None:
        return StructValidator(type_) if models.is_struct(model) else PydanticValidator(type_)
    if (needed := validators_for(type_)) and not contains_upload(type_):
        return needed.pop()(type_)
    raise TypeError("use `data: Upload` for one file, or make this type a field of a Struct or a pydantic model")


def validators_for(type_: Any) -> set[type[Validator]]:
    """Returns the validators that the constraints outside of models need. A description is not a constraint."""
    if models.is_subclass(type(type_), "msgspec", "Meta"):
        return {StructValidator} if any(getattr(type_, name) is not None for name in _META_LIMITS) else set()
    if models.is_subclass(type(type_), "pydantic.fields", "FieldInfo"):
        return {PydanticValidator} if getattr(type_, "metadata", None) or type_.discriminator else set()
    if type(type_).__module__ in ("annotated_types", "pydantic.types", "pydantic.functional_validators"):
        return {PydanticValidator}
    return {validator for argument in get_args(type_) for validator in validators_for(argument)}


def contains_upload(type_: Any) -> bool:
    return type_ is Upload or any(map(contains_upload, get_args(type_)))
