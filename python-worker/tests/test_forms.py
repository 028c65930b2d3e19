"""Tests that forms and their files are converted to the annotated type of `forward`."""

import copy
import json
import sys
from typing import Any
from unittest import mock
from urllib.parse import urlencode

import msgspec
import pydantic
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from test_openapi import body_contents, validated_document
from test_typed_requests import Line, PydanticLine, create, worker_class
from urllib3 import encode_multipart_formdata

from mosec import DecodingError, Runtime, Upload, ValidationError, forms, upload


class Form(msgspec.Struct):
    file: Upload
    more: list[Upload] = []
    cover: Upload | None = None
    title: str = "none"
    size: int = 7
    is_public: bool = msgspec.field(default=False, name="public")
    pages: list[int] = msgspec.field(default_factory=list, name="page")
    line: Line | None = None


class PydanticForm(pydantic.BaseModel):
    file: Upload
    more: "LaterType" = []
    cover: Upload | None = None
    title: str = "none"
    size: int = 7
    is_public: bool = pydantic.Field(False, alias="public")
    pages: list[int] = pydantic.Field([], alias="page")
    line: PydanticLine | None = None


LaterType = list[Upload]
FILE = ("file", ("a.wav", b"RIFF", "audio/wav"))
each_form = pytest.mark.parametrize("form", [Form, PydanticForm])


def multipart(*fields: Any) -> bytearray:
    return bytearray(encode_multipart_formdata(fields, "bound")[0])


@each_form
def test_values_get_the_types_of_their_fields(form: type) -> None:
    more = [("more", ("1", b"1")), ("more", ("2", b""))]
    texts = [("title", "é"), ("size", "3"), ("public", "on"), ("page", "5"), ("line", '{"count": 2}'), ("other", "")]
    data = create(form).deserialize(multipart(FILE, *more, *texts))
    assert (data.file.filename, data.file.content_type, data.file.read()) == ("a.wav", "audio/wav", b"RIFF")
    assert [(file.filename, file.read()) for file in data.more] == [("1", b"1"), ("2", b"")]
    assert (data.title, data.size, data.is_public, data.pages, data.line.count) == ("é", 3, True, [5], 2)
    assert copy.deepcopy(data).file.read() == b"RIFF"


@each_form
def test_blank_inputs_get_their_default_unless_they_are_text(form: type) -> None:
    data = create(form).deserialize(multipart(FILE, ("cover", ("", b"")), ("more", ""), ("size", ""), ("title", "")))
    assert (data.cover, data.more, data.size, data.title) == (None, [], 7, "")


@each_form
@pytest.mark.parametrize(
    ("body", "field"),
    [
        (multipart(("size", "1")), "file"),
        (multipart(("file", ("", b""))), "file"),
        (multipart(("file", "a.wav")), "file"),
        (multipart(FILE, FILE), "file"),
        (multipart(FILE, ("title", ("a.txt", b"a"))), "title"),
        (multipart(FILE, ("page", "1"), ("page", "x")), r"page\[1\]"),
        (multipart(FILE, ("line", "{")), "line"),
        (b"file=a.wav", "file"),
        (b'{"file": {"data": "", "filename": "a"}}', "file"),
    ],
    ids=range(9),
)
def test_errors_name_the_field(form: type, body: bytes, field: str) -> None:
    with pytest.raises(ValidationError, match=rf"`(\$\.)?{field}`$"):
        create(form).deserialize(body)


def test_request_can_be_a_single_file() -> None:
    worker = create(list[Upload], batch=2)
    assert worker.deserialize(multipart(("title", "a"), ("image", ("a.png", b"PNG")))).read() == b"PNG"
    for body in (multipart(FILE, FILE), multipart(("file", "a")), b"{}"):
        with pytest.raises(ValidationError, match="Expected a form with one file"):
            worker.deserialize(body)


@pytest.mark.parametrize("buffer", [bytearray, memoryview])
def test_files_are_read_only_views_of_the_body(buffer: type) -> None:
    body = multipart(("file", ("a", b"-" * 1_000_000)))
    file = create(Upload).deserialize(body if buffer is bytearray else memoryview(body))
    assert file.data.obj is body and file.data.readonly and file.data == b"-" * 1_000_000


# Contents that are almost a boundary.
contents = st.lists(st.sampled_from([b"\r", b"\n", b"-", b"--boun", b"\r\n--boun", b"\x00\xff", b" "])).map(b"".join)


@settings(deadline=None, max_examples=300)
@given(st.lists(contents, min_size=1, max_size=3), st.integers(0, 200))
def test_files_arrive_unchanged_wherever_the_pieces_end(files: list[bytes], piece_bytes: int) -> None:
    body = multipart(*[("file", ("a", content)) for content in files])
    with mock.patch.object(forms, "_PIECE_BYTES", piece_bytes):
        form = forms.parse(memoryview(body) if piece_bytes else body)
    assert [file.read() for _, file in form] == files


@settings(deadline=None)
@given(st.lists(st.tuples(st.text(min_size=1, max_size=50), st.text()), min_size=1))
def test_urlencoded_values_arrive_unchanged(values: list[tuple[str, str]]) -> None:
    assert forms.parse(urlencode(values).encode()) == values


@settings(deadline=None)
@given(st.recursive(st.none() | st.booleans() | st.floats() | st.text("a=-&\r\n"), st.lists, max_leaves=3))
def test_json_is_never_a_form(value: Any) -> None:
    assert forms.parse(json.dumps(value).encode()) is None
    assert forms.parse(json.dumps({"a=": value}).encode()) is None


def test_incomplete_form_is_rejected() -> None:
    body = multipart(FILE, ("size", "1")).rstrip()
    for length in range(len(b"--bound\r\n"), len(body)):
        with pytest.raises(DecodingError, match="invalid form: "):
            forms.parse(body[:length])


@pytest.mark.parametrize(
    ("body", "message"),
    [
        (multipart(*[("a", "")] * 1001), "more than 1000 values"),
        (b"&".join([b"a="] * 1001), "more than 1000 values"),
        (multipart(("a", b"\xff")), "field 'a' is not UTF-8"),
        (b"a=%ff", "utf-8"),
        (b"--b\r\nx: y\r\n\r\ntext\r\n--b--\r\n", "part 1 has no name"),
    ],
    ids=range(5),
)
def test_invalid_form_is_rejected(body: bytes, message: str) -> None:
    with pytest.raises(DecodingError, match=message):
        forms.parse(body)


@each_form
def test_error_for_a_file_without_a_form_shows_how_to_send_one(form: type) -> None:
    with pytest.raises(DecodingError, match="JSON.*: to send a file, use `curl -F file=@PATH`"):
        create(form).deserialize(b"RIFF\x00\x01")


def test_only_multipart_forms_need_the_parser(monkeypatch: pytest.MonkeyPatch) -> None:
    forms.import_parser.cache_clear()
    monkeypatch.setitem(sys.modules, "python_multipart", None)
    with pytest.raises(ImportError, match="pip install python-multipart"):
        create(Form)
    assert create(Line).deserialize(b"count=2") == Line(2)
    with pytest.raises(DecodingError, match="pip install python-multipart"):
        create(Line).deserialize(multipart(("count", "2")))


@each_form
def test_document_describes_forms(form: type) -> None:
    workers = {
        "/form": worker_class(form),
        "/file": worker_class(Upload),
        "/text": worker_class(Line, req_mime_type=forms.URLENCODED),
    }
    document = validated_document({path: [Runtime(worker)] for path, worker in workers.items()})
    contents = {path: body_contents(document, path)[0] for path in workers}
    assert [list(content) for content in contents.values()] == [[forms.MULTIPART]] * 2 + [[forms.URLENCODED]]
    schema = contents["/form"][forms.MULTIPART]["schema"]
    fields = schema["properties"]
    for file in (fields["file"], fields["cover"], fields["more"]["items"]):
        assert file.items() >= upload.SCHEMA.items()
    assert schema["required"] == ["file"]
