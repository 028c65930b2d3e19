"""Tests the detection of file types."""

import json
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
from kit import fetch_text

pytest.importorskip("magika", reason="examples/file_type/requirements.txt is not installed")
HERE = Path(__file__).parent


def test_file_types_are_detected(
    serve: Callable[..., Any],
    run_client: Callable[..., str],
    post: Callable[..., Any],
    check_batches: Callable[..., None],
    tmp_path: Path,
) -> None:
    (tmp_path / "empty").touch()
    files = [HERE / "server.py", HERE / "README.md", HERE / "pipeline.yaml", tmp_path / "empty"]
    with serve(HERE / "server.py", "standalone") as service:
        lines = run_client(f"{service.url}/file-type", *files).splitlines()
        status, mime, body = post(f"{service.url}/file-type", b"x")
        check_batches(f"{service.url}/file-type", [b"x", *(file.read_bytes() for file in files[:3])])
    types = [line.partition(": ")[2].partition(" ")[0] for line in lines]
    assert types == ["python", "markdown", "yaml", "empty"]
    # Very short files are classified by rules, not by the model.
    assert (status, mime, json.loads(body)["type"]) == (200, "application/json", "txt")


@pytest.mark.long
def test_preload_does_not_change_results(compare_preload):
    compare_preload(lambda url: fetch_text(f"{url}/file-type", Path(__file__).read_bytes()))
