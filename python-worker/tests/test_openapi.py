"""Tests that the OpenAPI document is valid and matches the annotations of the workers."""

import json
from collections.abc import AsyncIterator, Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Any, Generic, Literal, TypedDict, TypeVar

import msgspec
import pydantic
import pytest
from openapi_spec_validator import OpenAPIV31SpecValidator
from processes import run_python, write_script

from mosec import Response, Runtime, StepWorker, Worker
from mosec._service import openapi
from mosec.mixin import MsgpackMixin, TypedMsgPackMixin

if TYPE_CHECKING:
    from nowhere import Missing


class Point(msgspec.Struct):
    x: int
    label: Literal["a", "b"] = "a"


class Named(TypedDict):
    name: str


@dataclass
class Box:
    corner: Point
    next: "Box | None" = None


Item = TypeVar("Item")


class Inner(pydantic.BaseModel):
    size: int = 1


class Model(pydantic.BaseModel, Generic[Item]):
    item: Item
    inner: Inner


class Tree(pydantic.BaseModel):
    below: list["Tree"] = []


class Untyped(Worker):
    def forward(self, data):  # type: ignore[no-untyped-def]
        return data


class Typed(TypedMsgPackMixin):
    def forward(self, data: list[Point]) -> list[Box]:
        return [Box(point) for point in data]


class Json(Worker):
    def forward(self, data: Named) -> dict[str, float]:
        return {data["name"]: 1.5}


class Page(Untyped):
    resp_mime_type = "text/html"
    req_mime_type = "image/png"

    def deserialize(self, data: bytes) -> bytes:
        return data

    def serialize(self, data: str) -> bytes:
        return data.encode()

    def forward(self, data: bytes) -> str:
        return str(len(data))


def validated_document(routes: dict[str, list[Runtime]]) -> dict[str, Any]:
    document = json.loads(openapi.generate(routes))
    OpenAPIV31SpecValidator(document).validate()
    return document


def body_contents(document: dict[str, Any], path: str) -> tuple[dict[str, Any], dict[str, Any]]:
    """Returns the contents of a route's requests and responses."""
    operation = document["paths"][path]["post"]
    return operation["requestBody"]["content"], operation["responses"]["200"]["content"]


def test_unannotated_service_has_empty_schemas() -> None:
    document = validated_document({"/inference": [Runtime(Untyped), Runtime(Page)], "/v1/echo": [Runtime(Untyped)]})
    assert (document["openapi"], document["info"]["title"]) == ("3.1.0", "Mosec API")
    assert body_contents(document, "/inference") == (
        {"application/json": {"schema": {}}},
        {"text/html": {"schema": {"type": "string"}}},
    )
    assert document["paths"]["/inference"]["post"]["summary"] == "Untyped, Page"
    assert document["components"] == {"schemas": {}}
    assert {path: list(methods) for path, methods in document["paths"].items()} == {
        "/": ["get"],
        "/metrics": ["get"],
        "/inference": ["post"],
        "/v1/echo": ["post"],
    }


def test_each_route_lists_the_errors_of_the_gateway() -> None:
    document = validated_document({"/a": [Runtime(Untyped)]})
    responses = document["paths"]["/a"]["post"]["responses"]
    assert sorted(responses) == ["200", "400", "408", "413", "422", "429", "500", "503"]
    for status in sorted(responses)[1:]:
        error = responses[status]
        assert "plain text" in error["description"] and "content" not in error


def test_named_types_become_components() -> None:
    document = validated_document({"/typed": [Runtime(Typed, max_batch_size=4)], "/json": [Runtime(Json)]})
    ref = {name: {"$ref": f"#/components/schemas/{name}"} for name in ("Point", "Box", "Named")}
    assert body_contents(document, "/typed") == (
        {"application/msgpack": {"schema": ref["Point"]}},
        {"application/msgpack": {"schema": ref["Box"]}},
    )
    assert body_contents(document, "/json") == (
        {"application/json": {"schema": ref["Named"]}},
        {"application/json": {"schema": {"type": "object", "additionalProperties": {"type": "number"}}}},
    )
    schemas = document["components"]["schemas"]
    assert set(schemas) == {"Point", "Box", "Named"}
    assert schemas["Point"]["properties"]["label"] == {"enum": ["a", "b"], "default": "a"}


def test_list_annotation_is_one_request_if_the_stage_does_not_batch() -> None:
    request, _ = body_contents(validated_document({"/a": [Runtime(Typed)]}), "/a")
    assert request["application/msgpack"]["schema"]["type"] == "array"


def test_request_and_result_types_come_from_the_first_and_last_stage() -> None:
    document = validated_document({"/a": [Runtime(Json), Runtime(Untyped), Runtime(Typed, max_batch_size=2)]})
    request, response = body_contents(document, "/a")
    assert list(request) == ["application/json"] and list(response) == ["application/msgpack"]
    assert request["application/json"]["schema"] == {"$ref": "#/components/schemas/Named"}
    assert response["application/msgpack"]["schema"] == {"$ref": "#/components/schemas/Box"}


class PydanticWorker(Worker):
    def forward(self, data: Model[int]) -> Tree:
        return Tree()


def test_types_can_provide_their_own_schema() -> None:
    document = validated_document({"/a": [Runtime(PydanticWorker)]})
    request, response = body_contents(document, "/a")
    assert request["application/json"]["schema"] == {"$ref": "#/components/schemas/Model_int_"}
    assert response["application/json"]["schema"] == {"$ref": "#/components/schemas/Tree"}
    schemas = document["components"]["schemas"]
    assert set(schemas) == {"Model_int_", "Inner", "Tree"}
    assert schemas["Model_int_"]["properties"]["inner"] == {"$ref": "#/components/schemas/Inner"}
    assert schemas["Tree"]["properties"]["below"]["items"] == {"$ref": "#/components/schemas/Tree"}


@pytest.mark.parametrize("module", ["elsewhere", __name__])
def test_types_with_the_same_name_have_different_components(module: str) -> None:
    other = msgspec.defstruct("Point", [("z", str)], module=module)

    class Other(Worker):
        def forward(self, data: other) -> None:  # type: ignore[valid-type]
            return None

    document = validated_document({"/a": [Runtime(Typed, max_batch_size=2)], "/b": [Runtime(Other)]})
    schemas = document["components"]["schemas"]

    def fields(schema: dict[str, Any]) -> set[str]:
        return set(schemas[schema["$ref"].rpartition("/")[2]]["properties"])

    first = body_contents(document, "/a")[0]["application/msgpack"]["schema"]
    second = body_contents(document, "/b")[0]["application/json"]["schema"]
    assert fields(first) == {"x", "label"}
    # msgspec before 0.23 cannot name two types with the same name and module, so the second one may have no schema.
    if second or module == "elsewhere":
        assert fields(second) == {"z"}


class UnresolvableType(Worker):
    def forward(self, data: "Missing") -> int:
        return 1


class UnsupportedType(Worker):
    def forward(self, data: Runtime, more: int = 0) -> "list[Runtime]":
        return [data]


class CustomDecoder(Worker):
    def deserialize(self, data: bytes) -> Any:
        return Point(1)

    def forward(self, data: Point) -> Point:
        return data


class StaticForward(MsgpackMixin, Worker):
    @staticmethod
    def forward(data: Point) -> None:  # type: ignore[override]
        return None


class NotJson(pydantic.BaseModel, json_schema_extra={"const": float("nan")}):
    pass


class InvalidSchema(Worker):
    def forward(self, data: NotJson) -> Any:
        return data


@pytest.mark.parametrize(
    ("worker", "request_schema", "response_schema"),
    [
        (UnresolvableType, {}, {"type": "integer"}),
        (UnsupportedType, {}, {}),
        (CustomDecoder, {}, {"$ref": "#/components/schemas/Point"}),
        (StaticForward, {"$ref": "#/components/schemas/Point"}, {"type": "null"}),
        (InvalidSchema, {}, {}),
    ],
)
def test_unknown_types_have_no_schema(worker: type[Worker], request_schema: Any, response_schema: Any) -> None:
    request, response = body_contents(validated_document({"/a": [Runtime(worker)]}), "/a")
    assert [body["schema"] for body in request.values()] == [request_schema]
    assert [body["schema"] for body in response.values()] == [response_schema]


def test_types_are_omitted_if_the_document_exceeds_its_limit(monkeypatch: pytest.MonkeyPatch) -> None:
    routes = {"/a": [Runtime(Typed, max_batch_size=2)]}
    full_size = len(openapi.generate(routes))
    monkeypatch.setattr(openapi, "_MAX_BYTES", full_size - 1)
    assert not validated_document(routes)["components"]["schemas"]
    monkeypatch.setattr(openapi, "_MAX_BYTES", full_size)
    assert validated_document(routes)["components"]["schemas"]


SERVICE = """
import sys
sys.modules["msgspec"] = None  # as if it were not installed
from mosec import Server, Worker
class Echo(Worker):
    def forward(self, data: dict) -> list[int]:
        return []
if __name__ == "__main__":
    server = Server()
    server.append_worker(Echo, route="/echo")
    server.run()
"""


def test_specification_contains_the_openapi_document(tmp_path: Path, python_path: str) -> None:
    done = run_python("-m", "mosec.inspect", write_script(tmp_path, SERVICE), env={"PYTHONPATH": python_path})
    document = json.loads(json.loads(done.stdout)["spec"]["openapi"])
    OpenAPIV31SpecValidator(document).validate()
    assert body_contents(document, "/echo") == ({"application/json": {"schema": {}}},) * 2


def test_generators_and_steps_describe_their_requests_and_parts() -> None:
    class Events(Worker):
        async def forward(self, data: int) -> AsyncIterator[Response | Named | None]:
            yield None

    class Lines(Worker):
        resp_mime_type = "application/jsonl"

        def forward(self, data: int) -> Iterator[int]:
            yield data

    class Steps(StepWorker):
        def start(self, data: list[int]) -> Point:
            return Point(data[0])

    routes = {"/events": [Runtime(Events)], "/lines": [Runtime(Lines)], "/steps": [Runtime(Steps, max_batch_size=8)]}
    document = validated_document(routes)
    named, integer = {"$ref": "#/components/schemas/Named"}, {"type": "integer"}
    assert body_contents(document, "/events")[1] == {"text/event-stream": {"schema": named}}
    assert body_contents(document, "/lines")[1] == {"application/jsonl": {"schema": integer}}
    assert body_contents(document, "/steps") == (
        {"application/json": {"schema": {"type": "array", "items": integer}}},
        {"text/event-stream": {"schema": {}}},
    )


def test_route_of_an_engine_has_no_operations() -> None:
    document = json.loads(openapi.generate({}, ["/v1"]))
    OpenAPIV31SpecValidator(document).validate()
    assert set(document["paths"]["/v1"]) == {"summary", "description"}
