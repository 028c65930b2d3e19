"""Tests the parts, heads and errors that clients of generators receive."""

import json
from collections.abc import Iterator
from http.client import IncompleteRead
from typing import Any

import pytest
from streams import StreamService, error_part, events, serve

JSON = "application/json"
EVENTS = "text/event-stream"
LINES = "application/x-ndjson; charset=utf-8"
MISPLACED = "encoding error: a Response must come only once, before the first part"

both_kinds = pytest.mark.parametrize("worker", ["Async", "Sync"])


@pytest.fixture(scope="module")
def service(tmp_path_factory: pytest.TempPathFactory) -> Iterator[StreamService]:
    many = {"max_concurrency": 64}
    directory = tmp_path_factory.mktemp("parts")
    with serve(directory, Async=many, Plain=many, Lines={}, Sync={}, Raw={}, Typed={}, Batches={}) as running:
        yield running


def response(**arguments: Any) -> dict[str, Any]:
    return {"response": arguments}


def test_64_generators_share_a_process(service: StreamService) -> None:
    streams = [service.send("Async", case="count_together", name=name) for name in range(64)]
    for name, stream in enumerate(streams):
        stream.begin()
        assert stream.read().decode() == "".join(f"data: {name} {number}\n\n" for number in range(50))


@both_kinds
@pytest.mark.parametrize("parts", [[], [None, None]])
def test_stream_can_be_empty(service: StreamService, worker: str, parts: list[None]) -> None:
    assert service.call(worker, parts=parts) == (200, b"")


@both_kinds
def test_part_can_have_8_mib(service: StreamService, worker: str) -> None:
    parts = [["x" * (8 << 20)], 1]
    assert events(service.open(worker, parts=parts)) == parts


@pytest.mark.parametrize(
    ("worker", "parts", "mime", "body"),
    [
        ("Async", ["a\nb\r\nc\rd\u2028"], EVENTS, "data: a\ndata: b\ndata: c\ndata: d\u2028\n\n"),
        ("Sync", [{"a": "\n"}], EVENTS, 'data: {"a":"\\n"}\n\n'),
        ("Typed", [{"bytes": "event: x\n"}, "a"], f"{EVENTS}; charset=utf-8", "event: x\ndata: a\n\n"),
        ("Lines", ["a\n", [1], {"bytes": "2\n"}], LINES, '"a\\n"\n[1]\n2\n'),
        ("Raw", ["é\n", {"bytes": ""}, {"bytes": "b"}, 1], "audio/pcm", "é\nb1"),
    ],
)
def test_content_type_selects_the_format(service: StreamService, worker: str, parts: Any, mime: str, body: str) -> None:
    stream = service.open(worker, parts=parts)
    assert (stream.headers["content-type"], stream.read().decode()) == (mime, body)


@pytest.mark.parametrize(
    ("worker", "parts", "mime", "body"),
    [
        *[(worker, ['a"', "", None, '\n"b'], JSON, r'"a\"\n\"b"') for worker in ("Async", "Typed", "Lines", "Raw")],
        *[(worker, ["a", "b", {"c": 1}], JSON, '["a","b",{"c":1}]') for worker in ("Async", "Typed", "Lines", "Raw")],
        ("Lines", [{"bytes": "1\n"}, {"bytes": "2\n"}], LINES, "1\n2\n"),
        ("Raw", [{"bytes": "a"}, {"bytes": "b"}], "audio/pcm", "ab"),
        ("Raw", [], "audio/pcm", ""),
    ],
)
def test_single_response_joins_the_parts(service: StreamService, worker: str, parts: Any, mime: str, body: str) -> None:
    single = service.open(worker, parts=parts, stream=False)
    assert (single.headers["content-type"], single.length, single.read().decode()) == (mime, len(body), body)


def test_single_response_has_a_maximum_size(service: StreamService) -> None:
    expected = (500, b"encoding error: a single response cannot exceed 64 MiB: request a stream")
    assert service.call("Async", case="flood", name="single", stream=False) == expected
    service.wait_for_log("single: GeneratorExit", 1)


@both_kinds
@pytest.mark.parametrize(
    ("parts", "status", "body"),
    [
        ([None, response(status=201), 1], 201, "data: 1\n\n"),
        ([response(headers={"Content-Length": "1"}), 1], 200, "data: 1\n\n"),
        ([response(body="missing", status=404), 1, {"raise": "later"}], 404, "missing"),
        ([response(status=204), 1], 204, ""),
        ([response(status=201), {"raise": "no"}], 422, "request validation error: no"),
        ([response(), response()], 500, MISPLACED),
        ([response(status=101)], 500, "encoding error: expected 200 to 599 as the status of a Response, found 101"),
        ([response(status=204, body="a")], 500, "encoding error: a Response with status 204 cannot have a body"),
    ],
)
def test_response_sets_the_head(service: StreamService, worker: str, parts: Any, status: int, body: str) -> None:
    assert service.call(worker, parts=parts) == (status, body.encode())


@both_kinds
def test_response_after_a_part_is_an_error(service: StreamService, worker: str) -> None:
    assert events(service.open(worker, parts=[1, response(status=201), 2])) == [1, error_part(MISPLACED, 500)]


def test_response_can_be_returned(service: StreamService) -> None:
    assert service.call("Plain", result=response(status=202)) == (202, b"")
    assert service.post("/Batches", b'"response"')[::2] == (200, b"")


def test_returned_generator_goes_to_serialize_as_in_mosec(service: StreamService) -> None:
    assert service.post("/Batches", b'["a", "b"]')[2] == b"A B"


def test_error_is_the_last_line(service: StreamService) -> None:
    lines = service.open("Lines", parts=[1, {"raise": "no"}]).read().splitlines()
    assert list(map(json.loads, lines)) == [1, error_part("request validation error: no", 422)]


@pytest.mark.parametrize("size", [1, 900_000])
def test_error_breaks_a_raw_stream_after_its_parts(service: StreamService, size: int) -> None:
    for _ in range(10):
        with pytest.raises(IncompleteRead) as error:
            service.call("Raw", parts=["x" * size, {"raise": "no"}])
        assert len(error.value.partial) == size


def test_log_suggests_max_concurrency(service: StreamService) -> None:
    (line,) = [line for line in service.output.splitlines() if "set `max_concurrency`" in line]
    assert "<Lines_" in line


@pytest.mark.long
def test_first_part_or_error_after_20_seconds(service: StreamService) -> None:
    error = error_part("request validation error: no", 422)
    streams = [
        (service.send("Async", pause=20, parts=[1]), [1]),
        (service.send("Sync", pause=20, parts=[1]), [1]),
        (service.send("Async", pause=20, parts=[{"raise": "no"}]), [error]),
    ]
    without_comments = [
        (service.send("Async", pause=20, parts=[1], stream=False), (200, b"[1]")),
        (service.send("Plain", pause=20, result=1), (200, b"1")),
        (service.send("Lines", pause=20, parts=[{"raise": "no"}]), (422, b"request validation error: no")),
    ]
    for stream, parts in streams:
        stream.begin()
        assert (stream.status, stream.read(6), events(stream)) == (200, b":\n\n:\n\n", parts)
    for other, expected in without_comments:
        other.begin()
        assert (other.status, other.read()) == expected
