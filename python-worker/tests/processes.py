"""Helpers for processes that only the tests of the package need. The others are in tests/kit."""

import subprocess
import sys
from pathlib import Path
from typing import Any

from kit import TIMEOUT

# Response to a body that begins with `{` but is not valid JSON.
INVALID_JSON_ERROR = "decoding error: Expecting property name enclosed in double quotes: line 1 column 2 (char 1)"


def run_python(*arguments: str | Path, **settings: Any) -> "subprocess.CompletedProcess[str]":
    """Runs the interpreter to its end, and captures its output. `settings`: as for `subprocess.run`."""
    return subprocess.run([sys.executable, *arguments], capture_output=True, text=True, timeout=TIMEOUT, **settings)


def write_script(directory: Path, text: str) -> Path:
    path = directory / "server.py"
    path.write_text(text)
    return path


def max_memory(pid: int) -> int:
    """Returns the maximum memory of a process so far, in bytes."""
    (line,) = [line for line in Path(f"/proc/{pid}/status").read_text().splitlines() if line.startswith("VmHWM")]
    return int(line.split()[1]) * 1024
