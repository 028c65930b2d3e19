"""Shared fixtures. The tests use the installed package: `make wheel-dev` installs it."""

import gc
import logging
import os
import sys
from pathlib import Path

import pytest

import mosec
from mosec.log import internal_logger


def pytest_collection_finish() -> None:
    """Hides the imported libraries from the garbage collector, which the code under test runs often."""
    gc.freeze()


@pytest.fixture
def python_path() -> str:
    """Returns a `PYTHONPATH` with which child processes can import the package under test."""
    return str(Path(mosec.__file__).resolve().parent.parent)


@pytest.fixture(autouse=True)
def isolate_options(monkeypatch: pytest.MonkeyPatch) -> None:
    """Hides the command line and environment of the test run from the code under test."""
    monkeypatch.setattr(sys, "argv", ["server.py"])
    for name in [name for name in os.environ if name.startswith("MOSEC_") and name != "MOSEC_TEST_PORTABLE"]:
        monkeypatch.delenv(name)


@pytest.fixture
def log_records(monkeypatch: pytest.MonkeyPatch) -> list[logging.LogRecord]:
    records: list[logging.LogRecord] = []
    monkeypatch.setattr(internal_logger(), "handle", records.append)
    return records
