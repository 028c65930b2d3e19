"""Tests the wheel with each supported Python version that is on the `PATH`, in `MOSEC_TEST_PYTHONS` or in target/."""

import json
import os
import shutil
import subprocess
import sys
from functools import cache
from pathlib import Path

import pytest
from kit import TIMEOUT, Service, call

pytestmark = pytest.mark.slow

SUPPORTED = ["3.11", "3.12", "3.13", "3.14", "3.15"]
# Read this during import, because a fixture hides the environment from the tests.
CONFIGURED = [python for python in os.environ.get("MOSEC_TEST_PYTHONS", "").split(os.pathsep) if python]
TARGET = Path(__file__).resolve().parents[2] / "target"

SCRIPT = """
import json, sys
from mosec import Server, Worker
from mosec._native import encode_json

# The memory layout of these values depends on the Python version: small and large numbers, texts with 1, 2 and 4 bytes
# per character, and shared constants.
VALUES = [0, -1, 255, 257, 2**30, 2**62, 2**63, -2**100, 0.1, 1e-5, -0.0, True, None,
          "", "a", "\\xe9", "\\u6f22", "\\U0001f600", [], (), {},
          [1, [2, (3, {"k": None, 1: 2.5})]], {"a\\n": "b" * 1000}]

class Echo(Worker):
    def forward(self, data):
        for _ in range(1000):
            assert encode_json(VALUES) == json.dumps(VALUES, indent=2).encode()
        assert encode_json([VALUES, {1}]) is None
        return {"python": ".".join(map(str, sys.version_info[:2])), "data": data}

if __name__ == "__main__":
    server = Server()
    server.append_worker(Echo, timeout=60)
    server.run()
"""
# The name `Missing` exists only for type checkers.
DEFERRED_ANNOTATIONS = """
import functools
from mosec import Server, Worker

def wrapped(method):
    return functools.wraps(method)(lambda *values, **named: method(*values, **named))

class Read(Worker):
    @classmethod
    def preload(cls, path: Missing.Path | None = None): ...

    def __init__(self, path: Missing | None = None): ...

    @wrapped
    def forward(self, text: str, ctx: Missing) -> Missing[int]:
        return text + ctx.path

class Echo(Worker):
    def forward(self, data: list[Missing]) -> list[Missing]:
        return data

if __name__ == "__main__":
    server = Server()
    server.append_worker(Read, timeout=60, preload=True)
    server.append_worker(Echo, timeout=60, max_batch_size=2)
    server.run()
"""


@cache
def python_version(python: str) -> str | None:
    """Returns the version of an interpreter, or `None` if it does not start.

    Version managers such as pyenv put programs on the `PATH` that start only if their version is selected.
    """
    code = "import sys, venv; print('%d.%d' % sys.version_info[:2])"
    try:
        done = subprocess.run([python, "-c", code], capture_output=True, text=True, timeout=TIMEOUT)
    except OSError:
        return None
    return done.stdout.strip() if done.returncode == 0 else None


def find_python(version: str) -> str:
    candidates = [*CONFIGURED, shutil.which(f"python{version}"), shutil.which("python3"), sys.executable]
    for python in [*candidates, str(TARGET / "python-env/bin/python")]:
        if python is not None and python_version(python) == version:
            return python
    pytest.skip(f"no Python {version} on the PATH or in MOSEC_TEST_PYTHONS")


@pytest.fixture(scope="module")
def wheel() -> Path:
    wheels = sorted(TARGET.glob("wheel-dev/*.whl"), key=lambda path: path.stat().st_mtime)
    if not wheels:
        pytest.skip("the wheel does not exist: run `make wheel-dev`")
    return wheels[-1]


def test_configured_pythons_can_be_started() -> None:
    assert [python for python in CONFIGURED if python_version(python) not in SUPPORTED] == []


def install_wheel(version: str, wheel: Path, tmp_path: Path) -> str:
    """Returns the interpreter of a new environment."""
    environment = tmp_path / "venv"
    subprocess.run([find_python(version), "-m", "venv", "--without-pip", environment], check=True, timeout=TIMEOUT)
    # This pip may be too old to run in that interpreter.
    target = f"--target={environment}/lib/python{version}/site-packages"
    install = [sys.executable, "-m", "pip", "install", target, "--quiet", "--no-index", "--no-deps", "--no-compile"]
    subprocess.run([*install, wheel], check=True, timeout=TIMEOUT)
    return str(environment / "bin" / "python")


@pytest.mark.parametrize("version", SUPPORTED)
def test_wheel_serves_requests(version: str, wheel: Path, tmp_path: Path) -> None:
    python = install_wheel(version, wheel, tmp_path)
    value = {"text": "ä", "numbers": [1, 2.5, None]}
    options = ("--timeout", "60000")
    with Service(tmp_path, SCRIPT, *options, python=python, env={"PYTHONPATH": ""}) as service:
        status, _, body = service.post("/inference", json.dumps(value).encode())
        assert (status, body) == (200, json.dumps({"python": version, "data": value}, indent=2).encode())
        assert service.stop() == 0, service.output


def test_annotations_may_have_missing_names(wheel: Path, tmp_path: Path) -> None:
    python = install_wheel(SUPPORTED[-1], wheel, tmp_path)
    with Service(tmp_path, DEFERRED_ANNOTATIONS, "--timeout=60000", python=python, env={"PYTHONPATH": ""}) as service:
        assert call(f"{service.url}/inference", "a") == "a/inference"
