"""A process in the background, with its output in a file."""

import contextlib
import json
import os
import signal
import subprocess
import sys
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Any, ClassVar, Self

from .waiting import TIMEOUT, T, wait_until

_SWITCH = {"MOSEC_TEST_PORTABLE": "1"} if os.environ.get("MOSEC_TEST_PORTABLE") == "1" else {}
#: Whether the tests run the code for macOS. The kit then also works as it does there.
IS_PORTABLE = sys.platform != "linux" or bool(_SWITCH)


class Process:
    """Starts a command, and kills it at the end of the `with` block. `options` are those of `subprocess.Popen`."""

    #: Processes whose output `plugin` adds to the report of a failed test.
    active: ClassVar[list["Process"]] = []

    def __init__(self, command: Sequence[object], log: Path, **options: Any) -> None:
        self.log = log
        self._has_group = options.get("start_new_session", False)
        with log.open("ab") as file:
            self._offset = file.tell()
            streams: dict[str, Any] = {"stdin": subprocess.DEVNULL, "stdout": file, "stderr": file}
            self.process = subprocess.Popen([*map(str, command)], **streams | options)
        self.pid = self.process.pid
        self.active.append(self)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_error: object) -> None:
        self.kill()

    @property
    def output(self) -> str:
        """The output of this process. `log` also has that of earlier processes with the same file."""
        return self.log.read_bytes()[self._offset :].decode(errors="replace")

    def log_lines(self) -> list[dict[str, Any]]:
        """Returns the log lines that are JSON."""
        return [json.loads(line) for line in self.output.splitlines() if line.startswith("{") and line.endswith("}")]

    def log_fields(self, message: str) -> list[dict[str, Any]]:
        """Returns the fields of log lines with this message."""
        return [line["fields"] for line in self.log_lines() if line["fields"].get("message") == message]

    def wait_for_log(self, message: str, count: int = 1) -> list[dict[str, Any]]:
        """Waits until `count` log lines have this message, and returns their fields."""
        self.wait_until(lambda: len(self.log_fields(message)) >= count, f"{count} lines {message!r}")
        return self.log_fields(message)

    def wait_until(self, condition: Callable[[], T | None], description: str, **options: Any) -> T:
        """Same as `kit.wait_until`, but fails at once if the process has exited."""
        return wait_until(condition, description, check=self.assert_running, **options)

    def assert_running(self) -> None:
        status = self.process.poll()
        assert status is None, f"{self.process.args!r} exited with {status}:\n{self.output[-4000:]}"

    def result(self, status: int = 0) -> str:
        """Waits until the process has exited with this status, and returns its output."""
        found = self.process.wait(2 * TIMEOUT)
        assert found == status, f"{self.process.args!r} exited with {found}:\n{self.output[-4000:]}"
        return self.output

    def stop(self, number: int = signal.SIGTERM, timeout: float = TIMEOUT) -> int:
        """Sends a signal, waits for the process and returns its exit code."""
        self.process.send_signal(number)
        return self.process.wait(timeout)

    def kill(self, grace: float = 0) -> None:
        """Kills the process, and its group if it has its own. `grace`: seconds to wait after a SIGTERM before that."""
        if grace:
            with contextlib.suppress(subprocess.TimeoutExpired):
                self.stop(timeout=grace)
        if self in self.active:
            self.active.remove(self)
            if self._has_group:
                # macOS denies signals to a group that has only zombies.
                with contextlib.suppress(ProcessLookupError, PermissionError):
                    os.killpg(self.pid, signal.SIGKILL)
        self.stop(signal.SIGKILL)


def environment(changes: Mapping[str, object] = {}, inherit: bool = True) -> dict[str, str]:
    """Returns the variables of this process except `MOSEC_*`, with `changes`. The value `None` removes one."""
    inherited = {name: value for name, value in os.environ.items() if inherit and not name.startswith("MOSEC_")}
    return {name: str(value) for name, value in {**inherited, **_SWITCH, **changes}.items() if value is not None}


def is_running(pid: int) -> bool:
    """Returns whether the process exists and is not a zombie."""
    if IS_PORTABLE:
        state = subprocess.run(["/bin/ps", "-o", "stat=", "-p", str(pid)], stdout=subprocess.PIPE).stdout
        return state.strip()[:1] not in (b"", b"Z")
    try:
        return Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[0] != "Z"
    except (FileNotFoundError, ProcessLookupError):
        return False
