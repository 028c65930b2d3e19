"""Tests `three_stages.py` on one machine and on a cluster."""

import json
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path
from types import ModuleType
from typing import Any

import pytest

SCRIPT = Path(__file__).with_name("three_stages.py")


def test_requests_pass_all_stages(service: Any, client: ModuleType, map_concurrently: Callable[..., list[Any]]) -> None:
    texts = [f"text {number}" for number in range(32)]
    responses = map_concurrently(lambda text: client.infer(service.url, {"text": text}), texts)
    assert responses == [{"text": text.upper(), "length": len(text)} for text in texts]


def test_client_prints_the_response(service: Any, run_client: Callable[..., str]) -> None:
    assert run_client(service.url, '{"text": "hello"}') == '{"text": "HELLO", "length": 5}\n'


@pytest.mark.parametrize(
    ("body", "status", "message"),
    [
        (b"{", 400, b"decoding error: Expecting property name enclosed in double quotes: line 1 column 2 (char 1)"),
        (b'{"words": 1}', 422, b'request validation error: expected {"text": "..."}'),
    ],
)
def test_first_stage_rejects_invalid_requests(
    service: Any, post: Callable[..., Any], body: bytes, status: int, message: bytes
) -> None:
    assert post(f"{service.url}/inference", body) == (status, None, message)


def test_stages_warm_up_before_they_accept_requests(serve: Callable[..., Any]) -> None:
    with serve(SCRIPT, "standalone") as running:
        assert "warmup successfully" in running.output()


def test_dry_run_sends_the_example_through_all_stages() -> None:
    completed = subprocess.run([sys.executable, SCRIPT, "--dry-run"], capture_output=True, text=True, timeout=120)
    assert completed.returncode == 0, completed.stderr
    messages = [json.loads(line)["fields"]["message"] for line in completed.stderr.splitlines() if line.startswith("{")]
    (result,) = [message for message in messages if message.startswith("dry run result: ")]
    assert "warm up" in result and "warmup_duration" in result


def test_batches_do_not_change_answers(service: Any, check_batches: Callable[..., None]) -> None:
    check_batches(f"{service.url}/inference", [{"text": text} for text in ("a", "two words", "é")])
