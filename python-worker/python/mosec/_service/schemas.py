"""Gets the JSON Schemas of types from `msgspec` and `pydantic`, for the OpenAPI document."""

from functools import partial
from typing import Any

from mosec import upload
from mosec._requests.constraints import validators_for
from mosec._requests.validators import PydanticValidator
from mosec._results import models
from mosec._user_code import placeholders

COMPONENTS = "#/components/schemas/"
# Schema that allows any value.
ANY_VALUE: dict[str, Any] = {}


class Schemas:
    """Schemas by type. Each named type is one component of the document."""

    def __init__(self, uses: list[tuple[Any, str]]) -> None:
        """`uses`: types with their modes."""
        self.components: dict[str, Any] = {}
        # A list, because some types are not hashable, such as `Annotated` with a list.
        self._known: list[tuple[Any, dict[str, Any]]] = []
        self._add_with_msgspec([type_ for type_, _ in uses if not _needs_pydantic(type_)])
        self._add_with_pydantic([use for use in uses if _needs_pydantic(use[0])])

    def schema_of(self, use: tuple[Any, str]) -> dict[str, Any]:
        return next((schema for known, schema in self._known if known in (use, use[0])), ANY_VALUE)

    def _add_with_msgspec(self, types: list[Any]) -> None:
        if not types or "msgspec" in placeholders.installed:
            return
        try:
            import msgspec
        except ImportError:
            return
        describe = partial(
            msgspec.json.schema_components, schema_hook=_custom_schema, ref_template=f"{COMPONENTS}{{name}}"
        )
        # First describe each type separately, to skip unsupported types. Then describe all supported types
        # together, so that msgspec gives them distinct names.
        separate = [(type_, _try_describe(describe, [type_])) for type_ in types]
        separate = [(type_, described) for type_, described in separate if described is not None]
        combined = _try_describe(describe, [type_ for type_, _ in separate])
        if combined is not None:
            schemas, self.components = combined
            self._known += zip((type_ for type_, _ in separate), schemas, strict=True)
        else:  # several types have the same name and module
            for type_, ((schema,), components) in separate:
                self._add(type_, schema, components)

    def _add_with_pydantic(self, uses: list[tuple[Any, str]]) -> None:
        # Skip unsupported types, and describe the others together, as above.
        uses = [use for use in uses if _try_describe(_describe_with_pydantic, [use]) is not None]
        if uses and (described := _try_describe(_describe_with_pydantic, uses)):
            schemas, components = described
            for use, schema in zip(uses, schemas, strict=True):
                self._add(use, schema, components)

    def _add(self, type_: Any, schema: dict[str, Any], components: dict[str, Any]) -> None:
        """Adds the type, unless one of its component names is already used by another type."""
        if all(self.components.get(name, component) == component for name, component in components.items()):
            self.components |= components
            self._known.append((type_, schema))


def _needs_pydantic(type_: Any) -> bool:
    return models.is_pydantic(models.find_model(type_)) or PydanticValidator in validators_for(type_)


def _describe_with_pydantic(uses: list[tuple[Any, str]]) -> tuple[list[dict[str, Any]], dict[str, Any]]:
    """Returns the schema of each type, and the components."""
    from pydantic import TypeAdapter

    inputs: list[Any] = [(index, mode, TypeAdapter(type_)) for index, (type_, mode) in enumerate(uses)]
    schemas, shared = TypeAdapter.json_schemas(inputs, ref_template=f"{COMPONENTS}{{model}}")
    return [schemas[index, mode] for index, mode, _ in inputs], shared.get("$defs", {})


def _custom_schema(type_: type) -> dict[str, Any]:
    """Describes the types that msgspec does not know."""
    if type_ is not upload.Upload:
        raise NotImplementedError
    return dict(upload.SCHEMA)


def _try_describe(describe: Any, types: list[Any]) -> Any:
    """Calls the function. Returns `None` if it does not support the type."""
    try:
        return describe(types)
    except Exception:  # `describe` can be user code, which can raise any exception
        return None
