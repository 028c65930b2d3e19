"""Tests `server.py` on one machine and on a cluster."""

import json
from collections.abc import Callable
from types import ModuleType
from typing import Any


def test_response_has_mosecs_format(service: Any, post: Callable[..., Any]) -> None:
    data = {"x": [1, 2.5, None, "é"], "y": {}}
    status, mime, body = post(f"{service.url}/inference", json.dumps(data).encode())
    assert (status, mime, body) == (200, "application/json", json.dumps(data, indent=2).encode())
    assert post(f"{service.url}/inference", b"")[0::2] == (200, b"no data provided")
    assert post(f"{service.url}/nowhere", b"{}")[0::2] == (404, b"")


def test_concurrent_requests_get_their_own_responses(
    service: Any, client: ModuleType, map_concurrently: Callable[..., list[Any]]
) -> None:
    requests = [{"number": number} for number in range(64)]
    assert map_concurrently(lambda data: client.infer(service.url, data), requests) == requests
