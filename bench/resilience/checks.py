"""Sends one request and returns its outcome: `CORRECT`, `WRONG`, or the cause of its failure."""

import json
import uuid
from http.client import HTTPException, IncompleteRead

from kit import fetch

CORRECT = "correct"
WRONG = "WRONG"


def check_unary(url: str, pipeline: str, stages: int = 1, size: int = 32) -> str:
    """Expects the text of the request, and the signature of the same revision of this pipeline from each stage."""
    text = uuid.uuid4().hex * (size // 32)
    body = _post(f"{url}/{pipeline}", [text])
    if isinstance(body, str):
        return body
    try:
        found = json.loads(body)
        is_correct = found == [text, *[found[1]] * stages] and str(found[1]).startswith(f"{pipeline} ")
    except (ValueError, LookupError, TypeError):
        return WRONG
    return CORRECT if is_correct else WRONG


def check_stream(url: str, count: int) -> str:
    """Expects each event once and in order. A stream may end early only with an error."""
    name = uuid.uuid4().hex
    body = _post(f"{url}/stream", {"id": name, "count": count})
    if isinstance(body, str):
        return body
    text, has_error, error = body.decode(errors="replace").partition("event: error\n")
    events = [line for line in text.splitlines() if line and not line.startswith(":")]
    if events != [f"data: {name} {number}" for number in range(len(events) if has_error else count)]:
        return WRONG
    return f"error event: {error.removeprefix('data:').strip()}" if has_error else CORRECT


def _post(url: str, data: object) -> bytes | str:
    """Returns the body of a response with the status 200, or else the cause."""
    try:
        status, _, body = fetch(url, json.dumps(data).encode())
    except IncompleteRead as error:
        return error.partial if b"event: error\n" in error.partial else "broken response"
    except (OSError, HTTPException) as error:
        return type(error).__name__
    return body if status == 200 else f"{status} {body.decode(errors='replace')[:120].strip()}"
