"""Tests how the parts of a response are encoded."""

from typing import Any

import pytest

from mosec import EncodingError, Response, Worker
from mosec._responses.encoder import ResponseEncoder


class Events(Worker):
    def forward(self, data: Any) -> Any:
        yield data


class OwnEvents(Events):
    resp_mime_type = "text/event-stream"


class Lines(Events):
    resp_mime_type = "application/x-ndjson"


class Raw(Events):
    resp_mime_type = "audio/pcm"


def encoder(worker: type[Worker], is_single: bool = False) -> ResponseEncoder:
    result = ResponseEncoder(worker())
    result.is_single = is_single
    return result


def body_of(response: bytes) -> bytes:
    """Returns the body of a response, without the chunks of HTTP."""
    head, _, body = response.partition(b"\r\n\r\n")
    if b"transfer-encoding: chunked" not in head:
        return body
    decoded = b""
    while body:
        size, _, body = body.partition(b"\r\n")
        decoded, body = decoded + body[: int(size, 16)], body[int(size, 16) + 2 :]
    return decoded


@pytest.mark.parametrize(
    ("worker", "part", "expected"),
    [
        (Events, "a", b"data: a\n\n"),
        (Events, "a\nb\r\nc\rd", b"data: a\ndata: b\ndata: c\ndata: d\n\n"),
        (Events, "", b"data: \n\n"),
        (Events, {"a": [1, "é"]}, b'data: {"a":[1,"\\u00e9"]}\n\n'),
        (OwnEvents, b"event: x\n\n", b"event: x\n\n"),
        (Lines, "a", b'"a"\n'),
        (Lines, [1], b"[1]\n"),
        (Lines, b"[2]\n", b"[2]\n"),
        (Raw, b"\x00\xff", b"\x00\xff"),
        (Raw, bytearray(b"x"), b"x"),
        (Raw, "é", "é".encode()),
        (Raw, None, b""),
    ],
)
def test_the_content_type_decides_how_a_part_is_sent(worker: type[Worker], part: Any, expected: bytes) -> None:
    response = encoder(worker)
    assert body_of(response.add(part) + response.end()) == expected
    assert response.has_ended


def test_an_invalid_first_part_has_the_status_of_an_error() -> None:
    response = encoder(Events)
    with pytest.raises(EncodingError, match="set `resp_mime_type`"):
        response.add(b"x")
    assert response.fail(500, "failed").startswith(b"HTTP/1.1 500 ")


def test_comments_come_only_before_and_between_the_parts_of_a_stream() -> None:
    response = encoder(Events)
    comment = response.keep_alive()
    assert comment.startswith(b"HTTP/1.1 200 ") and comment.endswith(b":\n\n\r\n")
    assert response.add(Response(status=201)) == b"", "the status was already sent"
    assert response.add("a") == b"9\r\ndata: a\n\n\r\n"
    response.end()
    assert response.keep_alive() == b""


def test_headers_cannot_change_how_the_body_is_sent() -> None:
    response = encoder(Events)
    sent = response.add(Response("ab", headers={"Content-Length": "9", "Transfer-Encoding": "chunked"}))
    assert b"content-length: 2\r\n" in sent and b"chunked" not in sent


@pytest.mark.parametrize(
    ("worker", "parts", "expected"),
    [
        (Events, ["a", None, "b"], b'"ab"'),
        (Events, [{"a": 1}, "b"], b'[{"a":1},"b"]'),
        (Raw, [b"a", b"b"], b"ab"),
        (Events, [], b'""'),
    ],
)
def test_a_single_response_contains_all_parts(worker: type[Worker], parts: list[Any], expected: bytes) -> None:
    response = encoder(worker, is_single=True)
    assert b"".join(map(response.add, parts)) == b""
    assert response.keep_alive() == b""
    assert body_of(response.end()) == expected


def test_status_and_headers_come_before_the_first_part() -> None:
    response = encoder(Raw)
    assert response.add(Response(status=201, headers={"X-A": "b"})) == b""
    head = response.add(b"x").partition(b"\r\n\r\n")[0]
    assert head.startswith(b"HTTP/1.1 201 Created\r\n")
    assert b"x-a: b" in head
    with pytest.raises(EncodingError, match="before the first part"):
        response.add(Response(status=202))


def test_a_response_with_a_body_has_ended() -> None:
    response = encoder(Events)
    assert body_of(response.add(Response("x", status=404))) == b"x"
    assert response.has_ended
    assert response.end() == b""


@pytest.mark.parametrize("headers", [{"a": "b\r\nc: d"}, {"a": "b\n"}, {"a": "\0"}, {"a": "€"}, {"a b": "c"}, {1: "c"}])
def test_invalid_headers_are_rejected(headers: dict[str, str]) -> None:
    with pytest.raises(EncodingError, match="header"):
        encoder(Raw).add(Response(headers=headers))


def test_the_status_of_an_error_is_not_lost_after_a_comment() -> None:
    response = encoder(Events)
    response.keep_alive()
    with pytest.raises(EncodingError, match="status 404 came after the head was sent"):
        response.add(Response(status=404))


@pytest.mark.parametrize(
    ("worker", "body", "mime"),
    [(Events, "a", b"text/plain"), (Raw, {}, b"application/json"), (Raw, b"a", b"audio/pcm")],
)
def test_the_content_type_of_a_response_matches_its_body(worker: type[Worker], body: Any, mime: bytes) -> None:
    assert b"content-type: " + mime in encoder(worker).add(Response(body))


@pytest.mark.parametrize(("mime", "expected"), [("audio/pcm", b"[1]\n[2]\n"), ("application/json", b"[[1],[2]]")])
def test_a_single_response_serializes_each_part_at_once(mime: str, expected: bytes) -> None:
    class Own(Events):
        resp_mime_type = mime

        def serialize(self, data: Any) -> bytes:
            return f"{data}\n".encode()

    response, part = encoder(Own, is_single=True), [1]
    response.add(part)
    part[0] = 2
    response.add(part)
    assert body_of(response.end()) == expected


def test_a_single_response_cannot_mix_bytes_and_text() -> None:
    response = encoder(Raw, is_single=True)
    response.add("a")
    with pytest.raises(EncodingError, match="both bytes and other parts"):
        response.add(b"b")


@pytest.mark.parametrize(
    ("worker", "expected"),
    [
        (Events, b'event: error\ndata: {"error": {"message": "failed", "code": 500}}\n\n'),
        (Lines, b'{"error": {"message": "failed", "code": 500}}\n'),
        (Raw, b""),  # the connection is closed instead
    ],
)
def test_an_error_after_the_first_part_is_visible(worker: type[Worker], expected: bytes) -> None:
    response = encoder(worker)
    response.add("a")
    end = response.fail(500, "failed")
    assert body_of(b"transfer-encoding: chunked\r\n\r\n" + end.replace(b"mosec-status: 500\r\n", b"")) == expected
    assert end.endswith(b"0\r\nmosec-status: 500\r\n\r\n") == bool(expected)


def test_an_error_before_the_first_part_has_its_status() -> None:
    response = encoder(Events)
    failed = response.fail(422, "invalid")
    assert failed.startswith(b"HTTP/1.1 422 ")
    assert body_of(failed) == b"invalid"
