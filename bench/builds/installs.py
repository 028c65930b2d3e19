"""Measures the CPU time of `pip install .` in several clones.

The speed of a shared machine changes within minutes. The builds therefore take short turns, each with all cores.
"""

import os
import shutil
import signal
import subprocess
import sys
import time
from pathlib import Path

from clones import default_environment

SECONDS_PER_TURN = 2


class Install:
    """Installs the package in the environment `target/installed` of a clone, with an empty build directory."""

    def __init__(self, clone: Path) -> None:
        subprocess.run(["git", "checkout", "--quiet", "--", "."], cwd=clone, check=True)
        shutil.rmtree(clone / "target/release", ignore_errors=True)
        subprocess.run([sys.executable, "-m", "venv", "--clear", "target/installed"], cwd=clone, check=True)
        self.cpu_seconds = 0.0
        self._clone = clone
        self._process = subprocess.Popen(
            ["target/installed/bin/pip", "install", "--quiet", "."],
            cwd=clone,
            env=default_environment(),
            start_new_session=True,
        )
        self._signal(signal.SIGSTOP)

    def is_running(self) -> bool:
        return self._process.returncode is None

    def take_turn(self) -> None:
        self._signal(signal.SIGCONT)
        time.sleep(SECONDS_PER_TURN)
        ended, status, usage = os.wait4(self._process.pid, os.WNOHANG)
        if not ended:
            self._signal(signal.SIGSTOP)
            return
        self._process.returncode = os.waitstatus_to_exitcode(status)
        if self._process.returncode:
            sys.exit(f"`pip install .` failed in {self._clone}")
        self.cpu_seconds = usage.ru_utime + usage.ru_stime

    def cancel(self) -> None:
        if self.is_running():
            self._signal(signal.SIGKILL)

    def _signal(self, number: int) -> None:
        os.killpg(self._process.pid, number)


def cpu_seconds_of_installs(clones: list[Path]) -> list[float]:
    installs: list[Install] = []
    try:
        for clone in clones:
            installs.append(Install(clone))
        while running := [install for install in installs if install.is_running()]:
            for install in running:
                install.take_turn()
    finally:
        for install in installs:
            install.cancel()
    return [install.cpu_seconds for install in installs]
