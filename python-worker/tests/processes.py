"""Helpers for processes that only the tests of the package need. The others are in tests/support/kit."""

import subprocess
import sys
from pathlib import Path
from typing import Any

from kit import TIMEOUT
from kit.process import environment

from mosec._modes.usage import max_rss_bytes

# Response to a body that begins with `{` but is not valid JSON.
INVALID_JSON_ERROR = "decoding error: Expecting property name enclosed in double quotes: line 1 column 2 (char 1)"


def run_python(*arguments: str | Path, **settings: Any) -> "subprocess.CompletedProcess[str]":
    """Runs the interpreter to its end, and captures its output. `settings`: as for `subprocess.run`."""
    if settings.get("env") is not None:
        settings["env"] = environment(settings["env"], inherit=False)
    return subprocess.run([sys.executable, *arguments], capture_output=True, text=True, timeout=TIMEOUT, **settings)


def write_script(directory: Path, text: str) -> Path:
    path = directory / "server.py"
    path.write_text(text)
    return path


def max_memory(pid: int) -> int:
    """Returns the maximum memory of a process so far, in bytes."""
    size = max_rss_bytes(pid)
    assert size > 1 << 20, f"process {pid} has ended"
    return size
