"""Requests with a trace context."""

import json
import secrets
from pathlib import Path
from typing import Any

from kit import Response, fetch

SCRIPT = Path(__file__).parent / "service/traced.py"
CLIENT_SPAN = "00f067aa0ba902b7"
#: The spans below the root of a request for /caller, from all processes.
CALLER_PATHS = (
    "caller worker",
    "retrieve > call plain",
    "retrieve > call plain > plain worker",
    "call engine",
    "call engine > engine worker",
    "retrieve > call plain > in plain",
    "retrieve > in thread",
)


def traceparent(trace: str, span: str = CLIENT_SPAN, flags: str = "01") -> str:
    return f"00-{trace}-{span}-{flags}"


def post(url: str, data: Any = "x", flags: str = "01", status: int = 200, **headers: str) -> tuple[str, Response]:
    """Sends a request in a new trace, and returns the ID of the trace and the response."""
    trace = secrets.token_hex(16)
    response = fetch(url, json.dumps(data).encode(), {"traceparent": traceparent(trace, flags=flags), **headers})
    assert response.status == status, response
    return trace, response
