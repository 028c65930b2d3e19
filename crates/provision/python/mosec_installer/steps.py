"""Reports to the agent which step an installation has reached. `code/progress.rs` reads these lines.

Steps are our own words and names of packages, because the output of installers may contain credentials.
"""

import re
import subprocess
from collections.abc import Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import IO

# The step with which a tool starts, and the beginnings of the lines after which it takes another.
_STEPS = {
    "uv": ("resolving", {"Resolved ": "downloading", "Prepared ": "installing", "Installed ": "compiling bytecode"}),
    "pip": ("resolving and downloading", {"Installing collected packages": "installing and compiling bytecode"}),
    "micromamba": (
        "resolving conda packages",
        {"Transaction starting": "downloading conda packages", "Linking ": "installing conda packages"},
    ),
}
_BUILD_START = re.compile(r"\s*Building (?:(?:wheel|editable) for ([\w.-]+) \(.*started|([\w.-]+)(?:==| @ ))")
_BUILD_END = re.compile(r"\s*(?:Building (?:wheel|editable) for ([\w.-]+) \(.*finished|Built ([\w.-]+)(?:==| @ ))")


def report(step: str) -> None:
    print(f"step: {step}", flush=True)


class Steps:
    """Derives the step of a tool from its output."""

    def __init__(self, tool: str) -> None:
        self._step, self._next = _STEPS[tool]
        self._builds: set[str] = set()

    def current(self) -> str:
        return f"building {', '.join(sorted(self._builds))}" if self._builds else self._step

    def handle_line(self, line: str) -> None:
        before = self.current()
        if started := _BUILD_START.match(line):
            self._builds.add(started[1] or started[2])
        elif ended := _BUILD_END.match(line):
            self._builds.discard(ended[1] or ended[2])
        for start, step in self._next.items():
            if line.startswith(start):
                self._step = step
                self._builds.clear()
        if self.current() != before:
            report(self.current())


def run_with_steps(
    command: Sequence[str | Path], directory: Path | None, variables: Mapping[str, str], tool: str | None
) -> subprocess.CompletedProcess[str]:
    """Runs a program and captures its output. If it is an installation by `tool`, reports its steps."""
    steps = Steps(tool) if tool else None
    if steps:
        report(steps.current())

    def read(output: IO[str] | None) -> str:
        lines = []
        for line in output or []:
            lines.append(line)
            if steps:
                steps.handle_line(line)
        return "".join(lines)

    pipe = subprocess.PIPE
    with (
        subprocess.Popen(command, cwd=directory, env=variables, stdout=pipe, stderr=pipe, errors="replace") as process,
        ThreadPoolExecutor(2) as readers,
    ):
        stdout, stderr = readers.map(read, [process.stdout, process.stderr])
    return subprocess.CompletedProcess(command, process.returncode, stdout, stderr)
