"""Tests event streams on one machine and on a cluster. The bytes must be the same as those of MOSEC."""

import json
from collections.abc import Callable
from types import ModuleType
from typing import Any

import pytest
from kit import fetch


@pytest.mark.parametrize(
    ("text", "events"),
    [
        ("hello big world", b"data: hello\n\ndata: big\n\ndata: world\n\n"),
        ("é 東京", "data: é\n\ndata: 東京\n\n".encode()),
        ("two\nlines here", b"data: two\ndata: lines\n\ndata: here\n\n"),
    ],
)
def test_each_word_is_an_event(service: Any, text: str, events: bytes) -> None:
    status, headers, body = fetch(f"{service.url}/inference", json.dumps({"text": text}).encode())
    assert status == 200
    assert (headers["content-type"], headers["cache-control"]) == ("text/event-stream", "no-cache")
    assert body == events


@pytest.mark.parametrize(
    ("body", "message"),
    [
        (b'{"words": 1}', b"422: Unprocessable Content: request validation error: text is required"),
        (b"[", b"400: Bad Request: decoding error: Expecting value: line 1 column 2 (char 1)"),
    ],
)
def test_errors_are_sent_as_events(service: Any, post: Callable[..., Any], body: bytes, message: bytes) -> None:
    status, mime, events = post(f"{service.url}/inference", body)
    assert (status, mime) == (200, "text/event-stream")
    assert events == b"event: error\ndata: SSE inference error: " + message + b"\n\n"


def test_streams_in_a_batch_get_their_own_events(
    service: Any, client: ModuleType, map_concurrently: Callable[..., list[Any]]
) -> None:
    texts = [" ".join(f"{number}.{word}" for word in range(1 + number % 5)) for number in range(24)]
    streams = map_concurrently(lambda text: list(client.stream(service.url, {"text": text})), texts)
    assert streams == [text.split(" ") for text in texts]


def test_client_prints_words_and_raises_errors(
    service: Any, client: ModuleType, run_client: Callable[..., str]
) -> None:
    assert run_client(service.url, "one two") == "one\ntwo\n"
    with pytest.raises(client.StreamError, match="text is required"):
        list(client.stream(service.url, {}))


@pytest.mark.parametrize("service", ["standalone"], indirect=True)
def test_batches_do_not_change_answers(service: Any, check_batches: Callable[..., None]) -> None:
    """A cluster does not show the batches of this stage to a client."""
    check_batches(f"{service.url}/inference", [{"text": text} for text in ("a", "two words", "1 2 3")])
