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

from mosec import DecodingError, Runtime, Upload, ValidationError, upload
from mosec._requests import forms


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


def part(disposition: str, content: bytes = b"RIFF", *headers: str) -> bytes:
    head = "\r\n".join((f"Content-Disposition: form-data; {disposition}", *headers))
    return b"--bound\r\n%b\r\n\r\n%b\r\n" % (head.encode(), content)


END = b"--bound--\r\n"
WAV = part('name="file"; filename="a.wav"')
JSON = "Content-Type: application/json"


@each_form
@pytest.mark.parametrize("buffer", [bytearray, memoryview])
@pytest.mark.parametrize(
    "preamble", [b"\r\n", b"\r\n\r\n", b"This is a MIME message.\r\n", b"a=b\n", b"Text\r\n--\r\n--not it\r\n\r\n"]
)
def test_preamble_and_epilogue_are_ignored(form: type, buffer: type, preamble: bytes) -> None:
    assert create(form).deserialize(buffer(preamble + WAV + END + b"epilogue")).file.read() == b"RIFF"


@each_form
@pytest.mark.parametrize(
    ("file", "filename"),
    [
        pytest.param(part("name=file; filename*=UTF-8''%E2%82%AC%20a.wav"), "€ a.wav", id="old urllib3"),
        pytest.param(part("name*=utf-8''file; FILENAME*=\"iso-8859-1'de'%E4\""), "ä", id="Latin-1"),
        pytest.param(part("name=file; filename=\"=?utf-8?B?w6Q=?=\"; filename*=utf-8''%C3%A4"), "ä", id=".NET"),
        pytest.param(part("name=file; filename*=punycode''a%FF"), "a\ufffd", id="unknown character set"),
        pytest.param(part('name="file"; filename="a; filename*=b"'), "a; filename*=b", id="quoted"),
        pytest.param(part('name="file"', b"RIFF", "Content-Type: audio/wav"), "", id="no file name"),
        pytest.param(
            part("name=file; filename=a", b"Ukl\r\nGRg==", "Content-Transfer-Encoding: BASE64"), "a", id="email"
        ),
        pytest.param(part("name=file; filename=a", b"RIFF", "Content-Transfer-Encoding: binary"), "a", id="Apache"),
    ],
)
def test_files_of_real_clients(form: type, file: bytes, filename: str) -> None:
    for received in (create(form).deserialize(file + END).file, create(Upload).deserialize(file + END)):
        assert (received.filename, received.read()) == (filename, b"RIFF")


@each_form
@pytest.mark.parametrize(
    ("parts", "field", "expected"),
    [
        pytest.param(part('name="line"; filename="blob"', b'{"count": 2}', JSON), "line", 2, id="browser"),
        pytest.param(part('name="line"; filename="a.txt"', b'\xef\xbb\xbf{"count": 2}'), "line", 2, id="curl"),
        pytest.param(part('name="line[count]"', b"2"), "line", 2, id="keys in brackets"),
        pytest.param(part('name="size"; filename="size"', b"3"), "size", 3, id="requests"),
        pytest.param(part('name="page[]"', b"1") + part('name="page[]"', b"2"), "pages", [1, 2], id="openai"),
        pytest.param(part('name="page[0]"', b"1") + part('name="page[1]"', b"2"), "pages", [1, 2], id="indices"),
        pytest.param(part('name="page"; filename="a.json"', b"[1, 2]", JSON), "pages", [1, 2], id="array"),
        pytest.param(
            part("name=title", b"\xe9", "Content-Type: text/plain; charset=ISO-8859-1"), "title", "é", id="Java"
        ),
        pytest.param(
            part("name=title", b"\xc3\xa9", "Content-Type: text/plain; charset=latin1"), "title", "é", id="UTF-8"
        ),
        pytest.param(
            part("name=title", b"=C3=A9", "Content-Transfer-Encoding: quoted-printable"), "title", "é", id="email"
        ),
        pytest.param(part("name=title", b"a", "Content-Type: application/octet-stream"), "title", "a", id="bytes"),
    ],
)
def test_values_of_real_clients(form: type, parts: bytes, field: str, expected: Any) -> None:
    value = getattr(create(form).deserialize(WAV + parts + END), field)
    assert (value.count if field == "line" else value) == expected


def test_binary_part_without_headers_is_a_file_only_where_one_is_expected() -> None:
    assert create(Form).deserialize(part("name=file", b"\xff") + END).file.read() == b"\xff"
    with pytest.raises(DecodingError, match="field 'title' is not UTF-8"):
        create(Form).deserialize(WAV + part("name=title", b"\xff") + END)


def test_single_file_may_have_a_description() -> None:
    description = part('name="about"; filename="blob"', b"{}", JSON)
    assert create(Upload).deserialize(description + WAV + END).filename == "a.wav"
    assert create(Upload).deserialize(description + END).filename == "blob"


def test_form_may_have_no_values() -> None:
    assert forms.parse(END) == []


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
        (WAV.replace(b"\r", b"") + END, "its lines end with"),
    ],
    ids=range(6),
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
