"""Tests the validation of requests, on one machine and on a cluster."""

from collections.abc import Callable
from pathlib import Path
from types import ModuleType
from typing import Any

import pytest

msgspec = pytest.importorskip("msgspec", reason="examples/typed/requirements.txt is not installed")
VALID_ORDER = {"item": "bread", "count": 2, "price": 1.5}


def test_valid_requests_succeed(service: Any, post: Callable[..., Any]) -> None:
    status, mime, body = post(f"{service.url}/inference", msgspec.msgpack.encode(VALID_ORDER | {"unknown": 1}))
    assert (status, mime) == (200, "application/msgpack")
    response = msgspec.msgpack.decode(body)
    assert (response["item"], response["total"]) == ("bread", 3.0)


@pytest.mark.parametrize(
    ("invalid_fields", "message"),
    [
        ({"count": "two"}, b"Expected `int`, got `str` - at `$.count`"),
        ({"count": 0}, b"Expected `int` >= 1 - at `$.count`"),
        ({"notes": ["x", 1]}, b"Expected `str`, got `int` - at `$.notes[1]`"),
    ],
)
def test_errors_contain_the_position(
    service: Any, post: Callable[..., Any], invalid_fields: dict[str, Any], message: bytes
) -> None:
    status, mime, body = post(f"{service.url}/inference", msgspec.msgpack.encode(VALID_ORDER | invalid_fields))
    assert (status, mime, body) == (422, None, b"request validation error: " + message)


def test_requests_are_validated_separately_and_run_in_batches(
    service: Any, client: ModuleType, map_concurrently: Callable[..., list[Any]]
) -> None:
    orders = [VALID_ORDER | {"count": count} for count in range(1, 33)]
    responses = map_concurrently(lambda order: client.send_order(service.url, order), orders)
    assert [response["total"] for response in responses] == [count * 1.5 for count in range(1, 33)]
    assert all(1 <= response["batch"] <= 8 for response in responses)


def test_client_prints_the_response_and_the_error(service: Any, run_client: Callable[..., str]) -> None:
    response, error = run_client(service.url).splitlines()
    assert "'total': 3.0" in response
    assert error == "422: request validation error: Expected `int`, got `str` - at `$.count`"


def test_batches_do_not_change_answers(service: Any, check_batches: Callable[..., None]) -> None:
    orders = [msgspec.msgpack.encode(VALID_ORDER | {"count": count}) for count in (1, 2, 3)]
    check_batches(f"{service.url}/inference", orders, "--ignore=batch")


def test_batches_do_not_change_answers_in_json(serve: Callable[..., Any], check_batches: Callable[..., None]) -> None:
    orders = [VALID_ORDER | {"count": count} for count in (1, 2, 3)]
    with serve(Path(__file__).with_name("json_server.py"), "standalone") as service:
        check_batches(f"{service.url}/inference", orders, "--ignore=batch")
