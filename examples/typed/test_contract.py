"""Tests with a fuzzer that the responses match the OpenAPI document of the service."""

import os
import subprocess
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest
from kit import PROGRAMS

pytest.importorskip("msgspec", reason="examples/typed/requirements.txt is not installed")
FUZZER = PROGRAMS / "schemathesis"


@pytest.fixture(params=["standalone", pytest.param("cluster", marks=pytest.mark.long)])
def service(request: pytest.FixtureRequest, serve: Callable[..., Any], script: str) -> Iterator[Any]:
    if not FUZZER.exists():
        pytest.skip("schemathesis is not installed")
    with serve(Path(__file__).with_name(script), request.param) as running:
        yield running


@pytest.mark.parametrize(("script", "module"), [("server.py", "fuzz_msgpack"), ("json_server.py", None)])
def test_fuzzer_finds_no_contract_violation(service: Any, module: str | None, tmp_path: Path) -> None:
    document = f"{service.url}/openapi/metadata.json"
    hooks = {"SCHEMATHESIS_HOOKS": module, "PYTHONPATH": str(Path(__file__).parent)} if module else {}
    completed = subprocess.run(
        [FUZZER, "run", document, "--max-examples", "75", "--include-path", "/inference", "--continue-on-failure"],
        cwd=tmp_path,
        env=os.environ | hooks,
        capture_output=True,
        text=True,
        timeout=300,
    )
    assert completed.returncode == 0, completed.stdout + completed.stderr
