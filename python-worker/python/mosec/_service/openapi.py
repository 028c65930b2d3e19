"""Generates the OpenAPI document of a service from its routes and the annotations of its workers.

A type has a schema if `msgspec` or `pydantic` provides one, and if the worker uses this package's codecs. Other types
get an empty schema, which allows any value. Errors here never prevent a service from starting.
"""

import json
from collections.abc import Callable, Mapping, Sequence
from typing import Any, NamedTuple

from mosec import _old_names, upload
from mosec._native import __version__
from mosec._requests import annotations, constraints, forms, typed
from mosec._responses.complete import mime_of
from mosec._service.schemas import ANY_VALUE, COMPONENTS, Schemas
from mosec.log import internal_logger
from mosec.runtime import Runtime
from mosec.worker import WebSocketWorker, Worker, has_tensors, sends_parts

# Same as `MAX_OPENAPI_BYTES` in crates/types/src/spec/mod.rs.
_MAX_BYTES = 1024 * 1024
_ONE_FILE = {"type": "object", "properties": {"file": upload.SCHEMA}, "required": ["file"]}
_TEXT = {"type": "string"}
_ENGINE = {"summary": "Engine", "description": "An engine serves all methods and all paths below this one."}
_WEBSOCKET = {"get": {"summary": "WebSocket", "responses": {"101": {"description": "The WebSocket is open."}}}}
_METHODS_WITH_BODY = ("POST", "PUT", "PATCH")
_ERRORS = {
    400: "The request could not be decoded, or the worker rejected it.",
    408: "The request timed out.",
    413: "The request body exceeds the size limit.",
    422: "The worker found the request invalid.",
    429: "Too many requests are queued.",
    500: "A worker failed.",
    503: "The service is shutting down, or no worker is ready.",
}


class ManifestStage(NamedTuple):
    name: str
    worker: type[Worker]
    max_batch_size: int


Stage = Runtime | ManifestStage


def by_path(routes: Mapping[int, tuple[str, Sequence[Stage]]]) -> dict[str, Sequence[Stage]]:
    """Takes routes by their index. If several share a path, all but the last one get the key `PATH INDEX`."""
    last = dict(routes.values())
    return last | {f"{path} {index}": stages for index, (path, stages) in routes.items() if stages is not last[path]}


def generate(
    routes: Mapping[str, Sequence[Stage]],
    engine_routes: Sequence[str] = (),
    methods: Mapping[str, Sequence[str]] | None = None,
) -> str:
    """Returns the document as JSON text. `routes`: the stages of each path, in order.

    `methods`: the methods of paths that do not only accept POST.
    """
    body_types = {path: _body_types(stages) for path, stages in routes.items()}
    schemas = Schemas([use for types in body_types.values() for use in _uses(types) if use[0] is not Any])
    try:
        text = json.dumps(_build_document(routes, engine_routes, body_types, schemas, methods or {}), allow_nan=False)
        if len(text) <= _MAX_BYTES:
            return text
        problem = f"it would exceed {_MAX_BYTES} bytes"
    except (TypeError, ValueError) as error:  # a type provided an invalid schema
        problem = str(error)
    internal_logger().warning("the OpenAPI document does not describe types: %s", problem)
    return json.dumps(_build_document(routes, engine_routes, body_types, Schemas([]), methods or {}))


def _build_document(
    routes: Mapping[str, Sequence[Stage]],
    engine_routes: Sequence[str],
    body_types: Mapping[str, tuple[Any, Any]],
    schemas: Schemas,
    methods: Mapping[str, Sequence[str]],
) -> dict[str, Any]:
    # Each route has the full error list, because gateways that merge documents copy only paths and schemas.
    # Errors have no `content`, because their responses have no content type, as in MOSEC.
    errors = {
        str(status): {"description": f"{text} The body is the reason as plain text."}
        for status, text in _ERRORS.items()
    }
    paths: dict[str, Any] = _gateway_paths() | dict.fromkeys(engine_routes, _ENGINE)
    for path, stages in routes.items():
        if has_tensors(stages[0].worker):
            paths[f"{path}/infer"] = {"post": _tensor_operation(stages[0].worker)}
            continue
        request, result = map(schemas.schema_of, _uses(body_types[path]))
        operation: dict[str, Any] = {
            "summary": ", ".join(stage.worker.__name__ for stage in stages),
            "requestBody": {"required": True, "content": _request_content(stages[0], request, schemas)},
            "responses": {"200": _result_response(stages[-1].worker, result)} | errors,
        }
        if not _has_default_codec(stages[0].worker, "deserialize"):
            # The playground then offers a file first. Another content type would change generated clients.
            operation["x-mosec-raw-body"] = True
        shared, _, index = path.partition(" ")
        if index and shared in routes:  # not the names of the models, because the document is public
            paths[shared].setdefault("x-mosec-routes", {})[index] = {"post": operation}
            continue
        if issubclass(stages[0].worker, WebSocketWorker):
            paths[path] = dict(_WEBSOCKET)
            continue
        paths[path] = {
            method.lower(): operation if method in _METHODS_WITH_BODY else _with_query(operation, request, schemas)
            for method in methods.get(path, ["POST"])
        }
    return {
        "openapi": "3.1.0",
        "info": {"title": "Mosec API", "version": __version__},
        "paths": paths,
        "components": {"schemas": schemas.components},
    }


def _tensor_operation(worker: type[Worker]) -> dict[str, Any]:
    """Names no tensors, because `__init__` may set them."""
    example = {"inputs": [{"name": "x", "datatype": "FP32", "shape": [1, 2], "data": [0.5, 1.5]}]}
    return {
        "summary": worker.__name__,
        "description": "Open Inference Protocol. A GET of this path without `/infer` lists the tensors.",
        "requestBody": {"required": True, "content": _content("application/json", {"examples": [example]})},
        "responses": {"200": {"description": "The outputs."}, "default": {"description": "An object with `error`."}},
    }


def _request_content(stage: Stage, schema: dict[str, Any], schemas: Schemas) -> dict[str, Any]:
    """Describes the body of requests. It is a form if it has files, or if `req_mime_type` says so."""
    if stage.worker._mosec_schemas and _has_default_codec(stage.worker, "deserialize"):
        return _contents(stage.worker._mosec_schemas[0])
    type_ = typed.request_type(stage.worker, stage.max_batch_size > 1)
    if type_ is upload.Upload:
        return _content(forms.MULTIPART, _ONE_FILE)
    mime = forms.MULTIPART if typed.has_files(type_) else stage.worker.req_mime_type
    model = schemas.components.get(schema.get("$ref", "").removeprefix(COMPONENTS), {})
    if mime not in (forms.MULTIPART, forms.URLENCODED) or "properties" not in model:
        return _content(mime, schema)
    properties = {name: _without_null(field) for name, field in model["properties"].items()}
    # Without `explode`, Swagger UI joins the values of a list with commas.
    lists = [name for name, field in typed.form_fields(type_).items() if field.is_list and not field.is_file]
    encoding = {name: {"style": "form", "explode": True} for name in lists if name in properties}
    return {mime: {"schema": model | {"properties": properties}, "encoding": encoding}}


def _without_null(field: dict[str, Any]) -> dict[str, Any]:
    """Returns the schema of `T` for `T | None`. Forms have no null, and Swagger UI has no file input for unions."""
    options = [option for option in field.get("anyOf", ()) if option != {"type": "null"}]
    if len(options) != 1:
        return field
    return options[0] | {key: value for key, value in field.items() if key != "anyOf" and value is not None}


def _with_query(operation: dict[str, Any], request: dict[str, Any], schemas: Schemas) -> dict[str, Any]:
    """Returns an operation without a body. The fields of the request's schema become parameters of the query."""
    request = schemas.components.get(request.get("$ref", "").removeprefix(COMPONENTS), request)
    parameters = [
        {"name": name, "in": "query", "required": name in request.get("required", ()), "schema": schema}
        for name, schema in request.get("properties", {}).items()
    ]
    return {key: value for key, value in operation.items() if key != "requestBody"} | {"parameters": parameters}


def _result_response(worker: type[Worker], schema: dict[str, Any]) -> dict[str, Any]:
    if worker._mosec_schemas and _has_default_codec(worker, "serialize"):
        return {"description": "The result.", "content": _contents(worker._mosec_schemas[1])}
    mime = mime_of(worker)
    if not sends_parts(worker):
        return {"description": "The result.", "content": _content(mime, schema)}
    return {
        "description": "A stream. The schema describes one part. If `stream` is false, all parts in one response.",
        "content": {mime: {"schema": schema}},
    }


def _gateway_paths() -> dict[str, Any]:
    """Describes the GET endpoints that every gateway has."""
    health = {"200": _text_response("Accepting requests."), "503": _text_response("Shutting down.")}
    metrics = {"200": _text_response("Metrics in the Prometheus text format.")}
    return {
        "/": {"get": {"summary": "Health", "responses": health}},
        "/metrics": {"get": {"summary": "Metrics", "responses": metrics}},
    }


def _text_response(description: str) -> dict[str, Any]:
    return {"description": description, "content": _content("text/plain", ANY_VALUE)}


def _content(mime: str, schema: dict[str, Any]) -> dict[str, Any]:
    """Describes a body. The schema of a text type is always a string.

    For event streams, the result type of `forward` would be wrong, because the client gets the events instead.
    """
    return {mime: {"schema": _TEXT if mime.startswith("text/") else schema}}


def _contents(schemas: Mapping[str, Any]) -> dict[str, Any]:
    return {mime: {"schema": schema} for mime, schema in schemas.items()}


def _body_types(stages: Sequence[Stage]) -> tuple[Any, Any]:
    """Returns the types of a route's requests and results. Uses `Any` for workers with their own codecs."""
    first, last = stages[0], stages[-1]
    request: Any = Any
    result: Any = Any
    if _has_default_codec(first.worker, "deserialize"):
        request = _annotated_type(first, constraints.request_type)
    if _has_default_codec(last.worker, "serialize"):
        result = _annotated_type(last, annotations.result_type)
    return request, result


def _uses(body_types: tuple[Any, Any]) -> list[tuple[Any, str]]:
    """Adds pydantic's mode to the types of requests and results. A model can have other fields in each mode."""
    return list(zip(body_types, ("validation", "serialization"), strict=True))


def _annotated_type(stage: Stage, read_type: Callable[[type[Worker], bool], Any]) -> Any:
    """Returns a type from the annotations of `forward`, or `Any` if it cannot be resolved."""
    if stage.worker._mosec_schemas or has_tensors(stage.worker):  # the annotations do not describe the bodies
        return Any
    try:
        return read_type(stage.worker, stage.max_batch_size > 1)
    except Exception as error:  # the name exists only for type checkers, or its module is missing
        internal_logger().warning("%s: cannot resolve the types of `forward`: %s", stage.name, error)
        return Any


def _has_default_codec(worker: type[Worker], codec: str) -> bool:
    """Returns whether the codec comes from this package, so that the annotations of `forward` describe the body."""
    return getattr(worker, codec).__module__.partition(".")[0] == "mosec"


_old_names.add_to(__name__)
