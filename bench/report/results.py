"""Runs parts, and keeps their results in a directory that belongs to one commit and machine."""

import os
import re
import shlex
import signal
import subprocess
import sys
from pathlib import Path

from . import ROOT

_STOP_SECONDS = 30
# Directories from which the parts import modules.
_IMPORTED = ("bench", "bench/support", "bench/inference", "tests/support")


class Results:
    """A part has NAME.md after a success, and NAME.failed after a failure. NAME.out and NAME.log are its output."""

    def __init__(self, directory: Path, origin: str) -> None:
        """`origin`: the sentences that name the commit, the machine and the versions."""
        self.directory, self.origin = directory, origin
        directory.mkdir(parents=True, exist_ok=True)
        saved = directory / "origin.txt"
        if saved.exists() and saved.read_text() != origin:
            sys.exit(f"{saved} names another machine or other versions: delete its directory to measure again")
        saved.write_text(origin)

    def file(self, name: str, kind: str) -> Path:
        return self.directory / f"{name}.{kind}"

    def text(self, name: str) -> str:
        """Returns the Markdown of a part, which is empty if it has no result."""
        return self.file(name, "md").read_text() if self.file(name, "md").exists() else ""

    def measure(self, name: str, command: str, arguments: str, venvs: dict[str, Path], timeout: float) -> bool:
        """Returns whether the part has succeeded. Otherwise, any earlier result remains."""
        picture, output = self.file(name, "new.png"), self.file(name, "out")
        places = {**venvs, "picture": picture, "script": "{script}", "port": "{port}"}
        words = [word.format_map(places) for word in shlex.split(f"{command} {arguments}")]
        if not _run(words, output, self.file(name, "log"), timeout) or "|--" not in (text := output.read_text()):
            self.file(name, "failed").touch()
            return False
        for venv in venvs.values():
            text = text.replace(f"{venv}/bin/python", "this project")
        text = re.sub(r"(?m)^\x1b.*\n", "", text)  # Ray's warnings
        # The report has its own headings.
        headings = re.compile(r"(?m)^#+ (.*)$")
        text = headings.sub(r"**\1**" if len(headings.findall(text)) > 1 else "", text).strip()
        if picture.exists():
            picture.replace(self.file(name, "png"))
        self.file(name, "md").write_text(text)
        self.file(name, "failed").unlink(missing_ok=True)
        return True


def _run(command: list[str], output: Path, log: Path, timeout: float) -> bool:
    env = os.environ | {"PYTHONPATH": os.pathsep.join(str(ROOT / directory) for directory in _IMPORTED)}
    with output.open("w") as stdout, log.open("a") as stderr:
        print("$", shlex.join(command), file=stderr, flush=True)
        process = subprocess.Popen(command, cwd=ROOT, env=env, stdout=stdout, stderr=stderr, start_new_session=True)
        try:
            return process.wait(timeout) == 0
        except subprocess.TimeoutExpired:
            print(f"stopped at the time limit of {timeout:.0f} s", file=stderr)
            return False
        finally:
            _stop(process)


def _stop(process: subprocess.Popen[bytes]) -> None:
    process.send_signal(signal.SIGINT)  # lets a benchmark stop its servers
    try:
        process.wait(_STOP_SECONDS)
    except subprocess.TimeoutExpired:
        os.killpg(process.pid, signal.SIGKILL)
        process.wait()
