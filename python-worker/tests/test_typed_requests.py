"""Tests that JSON is converted to the annotated type of `forward`, and that models are encoded."""

import datetime
import json
import subprocess
from collections.abc import Iterator, Sequence
from hashlib import sha256
from pathlib import Path
from random import Random
from typing import Annotated, Any, Generic, TypeVar

import msgspec
import pydantic
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from kit import TIMEOUT, Service
from test_openapi import body_contents, validated_document

from mosec import DecodingError, EncodingError, Runtime, Server, Upload, ValidationError, Worker
from mosec._process import lifecycle
from mosec._requests import typed
from mosec._user_code import class_check
from mosec.mixin import MsgpackMixin, TypedMsgPackMixin

Item = TypeVar("Item")


class Line(msgspec.Struct):
    count: Annotated[int, msgspec.Meta(ge=1)]


class Order(msgspec.Struct):
    lines: list[Line] = []
    day: datetime.date | None = None


class Page(msgspec.Struct, Generic[Item]):
    item: Item


class PydanticLine(pydantic.BaseModel):
    count: int = pydantic.Field(ge=1)


class PydanticOrder(pydantic.BaseModel):
    lines: list[PydanticLine] = []
    day: datetime.date | None = None


def worker_class(annotation: Any, *bases: type, result: Any = Any, **attributes: Any) -> type[Worker]:
    def forward(_self: Worker, data: Any) -> Any:
        return data

    forward.__annotations__ = {"data": annotation, "return": result}
    return type("Typed", (*bases, Worker), {"forward": forward, **attributes})


def create(annotation: Any, *bases: type, batch: int = 1, **attributes: Any) -> Worker:
    spec = {"replica": 1, "stage": {"name": "Typed_1", "max_batch_size": batch}}
    return lifecycle.instantiate(worker_class(annotation, *bases, **attributes), spec)


@pytest.mark.parametrize("order", [Order, PydanticOrder])
@pytest.mark.parametrize("buffer", [bytearray, memoryview])
def test_json_becomes_a_model_and_the_model_becomes_json(order: type, buffer: type) -> None:
    worker, value = create(order), {"lines": [{"count": 2}], "day": "2024-02-29"}
    decoded = worker.deserialize(buffer(json.dumps(value).encode()))
    assert (type(decoded), decoded.lines[0].count, decoded.day) == (order, 2, datetime.date(2024, 2, 29))
    assert worker.serialize(decoded) == json.dumps(value, indent=2).encode()
    assert worker.serialize({"all": [decoded]}) == json.dumps({"all": [value]}, indent=2).encode()
    assert worker.deserialize(b"") == order()


@pytest.mark.parametrize("order", [Order, PydanticOrder])
@pytest.mark.parametrize("encoding", ["utf-8-sig", "utf-16", "utf-16-le", "utf-16-be", "utf-32"])
def test_json_has_the_encodings_that_untyped_workers_accept(order: type, encoding: str) -> None:
    worker, body = create(order), '{"lines": [{"count": 2}], "stream": false}\r\n'.encode(encoding)
    for buffer in (bytearray, memoryview):
        assert worker.deserialize(buffer(body)).lines[0].count == 2
    assert typed.wants_single(worker, body)
    with pytest.raises(DecodingError):
        worker.deserialize("{no".encode(encoding))


@pytest.mark.parametrize(
    ("annotation", "batch", "body", "expected"),
    [
        (list[Line], 4, b'{"count": 1}', Line(1)),
        (Sequence[Line], 4, b'{"count": 1}', Line(1)),
        (list[Line], 1, b'[{"count": 1}]', [Line(1)]),
        (list[list[PydanticLine]], 4, b'[{"count": 1}]', [PydanticLine(count=1)]),
        (dict[str, Line], 1, b'{"a": {"count": 1}}', {"a": Line(1)}),
        (Line | None, 1, b"null", None),
        (Page[Line], 1, b'{"item": {"count": 1}}', Page(Line(1))),
        ("Line", 1, b'{"count": 1}', Line(1)),
    ],
)
def test_annotations_can_contain_models(annotation: Any, batch: int, body: bytes, expected: Any) -> None:
    assert create(annotation, batch=batch).deserialize(body) == expected


@pytest.mark.parametrize("order", [Order, PydanticOrder])
def test_errors_name_the_field(order: type) -> None:
    with pytest.raises(ValidationError, match=r"1 - at `\$\.lines\[1\]\.count`$"):
        create(order).deserialize(b'{"lines": [{"count": 1}, {"count": 0}]}')


@pytest.mark.parametrize("line", [Line, PydanticLine])
def test_whole_numbers_are_integers_as_in_the_schema(line: type) -> None:
    count = create(line).deserialize(b'{"count": 2.0, "other": 0.5}').count
    assert (type(count), count) == (int, 2)
    for number in (b"2.5", b"0.0", b"1e999"):
        with pytest.raises(ValidationError, match=r"at `\$\.count`"):
            create(line).deserialize(b'{"count": %b}' % number)
    with pytest.raises(ValidationError, match="out of range"):
        create(Line).deserialize(b'{"count": 2.0, "other": 1e999}')


@pytest.mark.parametrize("batch", [1, 4])
@pytest.mark.parametrize(
    ("annotation", "bases"),
    [
        (Annotated[list[Line], msgspec.Meta(max_length=1)], ()),
        (Annotated[list[dict], msgspec.Meta(max_length=1)], (TypedMsgPackMixin,)),
        (Annotated[list[PydanticLine], pydantic.Field(max_length=1)], ()),
        (pydantic.conlist(PydanticLine, max_length=1), ()),
    ],
)
def test_constraints_outside_of_models_apply(annotation: Any, bases: tuple[type, ...], batch: int) -> None:
    worker = create(Annotated[list[annotation], "a batch"] if batch > 1 else annotation, *bases, batch=batch)
    encode = msgspec.msgpack.encode if bases else msgspec.json.encode
    assert len(worker.deserialize(encode([{"count": 1}]))) == 1
    with pytest.raises(ValidationError, match=r"length <= 1|at most 1 item"):
        worker.deserialize(encode([{"count": 1}] * 2))
    request, _ = body_contents(validated_document({"/a": [Runtime(type(worker), max_batch_size=batch)]}), "/a")
    assert request[worker.req_mime_type]["schema"]["maxItems"] == 1


@pytest.mark.parametrize("note", ["a", msgspec.Meta(description="a"), pydantic.Field(ge=1)])
def test_metadata_without_a_model_does_not_turn_on_validation(note: Any) -> None:
    assert create(Annotated[int, note]).deserialize(b"[]") == []


@pytest.mark.parametrize(
    ("type_", "constraint", "bases"),
    [
        (list[dict], msgspec.Meta(max_length=1), ()),
        (list[dict], pydantic.Field(max_length=1), ()),
        (list[Line], msgspec.Meta(ge=1), ()),
        (list[Line], pydantic.Field(max_length=1), ()),
        (list[int], pydantic.Field(max_length=1), (TypedMsgPackMixin,)),
        (Upload, pydantic.Field(max_length=1), ()),
    ],
)
def test_unusable_constraint_causes_a_warning(type_: Any, constraint: Any, bases: Any, log_records: Any) -> None:
    typed.check(worker_class(Annotated[type_, constraint], *bases), batching=False)
    (record,) = log_records
    assert record.getMessage().startswith("Typed ignores the constraints in")


def test_number_of_errors_in_a_response_is_limited() -> None:
    with pytest.raises(ValidationError, match=r"at `\$\.lines\[9\]\.count`; and 90 more$"):
        create(PydanticOrder).deserialize(json.dumps({"lines": [{}] * 100}).encode())


@pytest.mark.parametrize("order", [Order, PydanticOrder])
@pytest.mark.parametrize("body", [b"{", b"hello", b'{"day": "\xff"}', b'{"other": ' + b"[" * 100_000], ids=len)
def test_invalid_json_is_an_error_of_the_client(order: type, body: bytes) -> None:
    with pytest.raises((DecodingError, ValidationError) if b"\xff" in body else DecodingError):
        create(order).deserialize(body)


@pytest.mark.parametrize("order", [Order, PydanticOrder])
@settings(deadline=None)
@given(st.sampled_from([b"", b"{", b'{"day":"', b"day=", b"lines=", b"--b\r\n"]), st.binary())
def test_no_body_causes_a_server_error(order: type, start: bytes, rest: bytes) -> None:
    try:
        assert isinstance(create(order).deserialize(start + rest), order)
    except (DecodingError, ValidationError) as error:
        assert str(error)


def test_other_workers_get_plain_json() -> None:
    def own(self: Worker, data: bytes) -> Any:
        return Worker.deserialize(self, data)

    def set_own(self: Worker) -> None:
        self.deserialize = json.loads  # type: ignore[method-assign, assignment]

    workers = [create(annotation) for annotation in (Any, dict[str, int], int, "Missing", datetime.date)]
    for worker in [*workers, create(Line, deserialize=own), create(Line, __init__=set_own)]:
        assert worker.deserialize(b'{"count": "x"}') == {"count": "x"}
    assert create(Line, MsgpackMixin).deserialize(msgspec.msgpack.encode({"count": "x"})) == {"count": "x"}


def test_result_that_is_not_json_is_an_error_of_the_server() -> None:
    with pytest.raises(EncodingError):
        create(Line).serialize(Page(object()))


@pytest.mark.parametrize(("annotation", "hint"), [(Line | Order, "tag"), (list[Upload], "make this type a field")])
def test_unsupported_type_is_rejected_only_in_the_first_stage(annotation: Any, hint: str) -> None:
    create(annotation)
    server = Server()
    server.append_worker(worker_class(annotation))
    with pytest.raises(TypeError, match=f"Typed cannot convert requests to .*{hint}"):
        server._spec()


def test_document_describes_the_fields_that_are_sent() -> None:
    class Square(pydantic.BaseModel):
        side: int = pydantic.Field(serialization_alias="width")

    worker = worker_class(list[Square], result=list[list[Square] | ValidationError])
    document = validated_document({"/a": [Runtime(worker, max_batch_size=2)]})
    request, result = (content["application/json"]["schema"] for content in body_contents(document, "/a"))

    def fields(schema: dict[str, Any]) -> list[str]:
        return list(document["components"]["schemas"][schema["$ref"].rpartition("/")[2]]["properties"])

    assert (fields(request), fields(result["items"])) == (["side"], ["width"])
    assert json.loads(create(Square).serialize([Square(side=1)])) == [{"width": 1}]


@pytest.fixture(scope="module")
def service(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Service]:
    with Service(tmp_path_factory.mktemp("typed"), Path(__file__).with_name("typed_service.py")) as running:
        yield running


def test_invalid_request_does_not_affect_its_batch(service: Service) -> None:
    first, invalid, last = service.post_all("/batch", [b'{"text": "a"}', b'{"text": 1}', b"text=b&times=2"])
    assert (invalid[0], invalid[2]) == (422, b"request validation error: Expected `str`, got `int` - at `$.text`")
    assert [json.loads(body) for _, _, body in (first, last)] == [{"text": "a", "times": 2}, {"text": "bb", "times": 2}]
    assert "warmup failed" not in service.output


@pytest.mark.parametrize("route", ["/concurrent", "/generator", "/async-generator", "/steps"])
def test_independent_requests_are_typed(service: Service, route: str) -> None:
    status, _, body = service.post(route, b'{"text": "a", "times": 3}')
    assert (status, json.loads(body.removeprefix(b"data: "))) == (200, {"text": "aaa", "times": 1})
    status, _, body = service.post(route, b'{"text": "a", "times": "x"}')
    assert status == 422 and body.endswith(b" - at `$.times`")


def test_queries_are_typed(service: Service) -> None:
    assert json.loads(service.get("/concurrent?text=a&times=2")[2])["text"] == "aa"
    status, _, body = service.get("/search?page=1&page=2")
    assert (status, json.loads(body)) == (201, {"page": [1, 2]})
    status, _, body = service.get("/search?page=x")
    assert status == 422 and body.endswith(b" - at `$.page[0]`")


def test_single_response_contains_the_models(service: Service) -> None:
    _, _, body = service.post("/generator", b'{"text": "a", "stream": false}')
    assert json.loads(body) == [{"text": "a", "times": 1}]


def test_later_stages_get_the_result_of_the_previous_stage(service: Service) -> None:
    assert service.post("/later", b'{"text": 1}')[2] == b'"dict"'


@pytest.mark.parametrize("route", ["/upload", "/two-stages", "/parts"])
def test_curl_uploads_files(service: Service, route: str, tmp_path: Path) -> None:
    for size in (0, 10, 3_000_000, 3_000_001):  # the second large result is pickled in another way
        content = Random(size).randbytes(size)
        (tmp_path / "ä b.wav").write_bytes(content)
        fields = ["-F", "file=@ä b.wav;type=audio/wav", "-F", "times=2"]
        command = ["curl", "-sS", "--noproxy", "*", *fields, f"http://127.0.0.1:{service.port}{route}"]
        output = subprocess.run(command, cwd=tmp_path, capture_output=True, check=True, timeout=TIMEOUT).stdout
        expected = {"name": "ä b.wav", "type": "audio/wav", "sha256": sha256(content).hexdigest(), "times": 2}
        assert json.loads(output) == expected


def test_only_workers_of_first_stages_check_their_type() -> None:
    class First(msgspec.Struct): ...

    class Second(msgspec.Struct): ...

    class Ambiguous(Worker):
        def forward(self, data: First | Second) -> None: ...

    spec = {"stage": {"max_batch_size": 1}}
    class_check.verify(Ambiguous, spec | {"is_first_stage": False})
    with pytest.raises(TypeError, match="cannot convert requests"):
        class_check.verify(Ambiguous, spec | {"is_first_stage": True})
