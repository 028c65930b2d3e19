"""Sends HTTP requests without proxies, redirects or retries."""

import contextlib
import json
from collections.abc import Mapping
from http.client import HTTPConnection
from typing import Any, NamedTuple

from .waiting import TIMEOUT


class Response(NamedTuple):
    status: int
    #: Names are in lower case.
    headers: dict[str, str]
    body: bytes


def fetch(url: str, body: bytes | None = None, headers: Mapping[str, str] = {}, method: str = "") -> Response:
    """Sends a POST, or a GET if there is no body. `http://` is optional."""
    address, _, path = url.removeprefix("http://").partition("/")
    with contextlib.closing(HTTPConnection(address, timeout=TIMEOUT)) as connection:
        connection.request(method or ("GET" if body is None else "POST"), f"/{path}", body, dict(headers))
        response = connection.getresponse()
        return Response(response.status, {key.lower(): value for key, value in response.getheaders()}, response.read())


def fetch_text(url: str, body: bytes | None = None, headers: Mapping[str, str] = {}) -> str:
    """Returns the body of a response, whose status must be 200."""
    status, _, content = fetch(url, body, headers)
    assert status == 200, f"{url} returned {status}: {content[:2000]!r}"
    return content.decode()


def call(url: str, data: Any) -> Any:
    """Posts JSON and returns the JSON of the response, whose status must be 200."""
    return json.loads(fetch_text(url, json.dumps(data, default=str).encode()))


def read_metric(url: str, name: str, required: bool = True) -> float:
    """Returns the sum of a metric of the process at `url` over all labels."""
    lines = fetch(f"{url}/metrics").body.decode().splitlines()
    values = [float(line.split()[-1]) for line in lines if line.startswith((f"{name}{{", f"{name} "))]
    assert values or not required, f"{url} has no metric {name}"
    return sum(values)
