"""Runs the programs of any build in a temporary directory."""

import os
import subprocess
import sysconfig
import tempfile
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any, Self

from .process import Process, environment
from .waiting import TIMEOUT, T, wait_until

ROOT = Path(__file__).resolve().parents[3]
# Programs of the wheel that is installed for the tests.
PROGRAMS = Path(sysconfig.get_path("scripts"))


class Sandbox:
    """A directory, and the daemons that run in it until the end of the `with` block.

    `programs` is first on the `PATH`. If `inherit` is false, commands get neither the variables nor the home directory
    of the user. Each command accepts its own `programs` and `env`, and options of `subprocess` such as `cwd`.
    """

    def __init__(self, programs: Path = PROGRAMS, env: Mapping[str, object] = {}, inherit: bool = True) -> None:
        # The path must be short enough for Unix sockets. It must also not name the user, because revisions store it.
        self._temporary = tempfile.TemporaryDirectory(prefix="mosec-", dir="/tmp", ignore_cleanup_errors=True)
        self._inherit = inherit
        self._commands: list[Process] = []
        self.directory = Path(self._temporary.name).resolve()  # /tmp is a link on macOS
        self.programs = programs
        self.daemons: dict[str, Process] = {}
        self.env: dict[str, object] = {"TMPDIR": self.directory, "XDG_RUNTIME_DIR": self.directory}
        if not inherit:
            self.env |= {"HOME": self.directory, "NO_COLOR": 1, "PYTHONDONTWRITEBYTECODE": 1}
        self.env |= env

    def __enter__(self) -> Self:
        return self

    def __exit__(self, _kind: object, error: BaseException | None, _traceback: object) -> None:
        # This comes first, because the daemons would otherwise report that the others have stopped.
        if isinstance(error, Exception):
            for name, daemon in self.daemons.items():
                error.add_note(f"== {name} (exit code: {daemon.process.poll()})\n{daemon.output[-2000:]}")
        for command in self._commands:
            command.kill()
        # The last daemon ends first, because members are needed until the end.
        for daemon in reversed(self.daemons.values()):
            daemon.kill(grace=15)
        self._temporary.cleanup()

    def run(self, *command: object, status: int | None = 0, **options: Any) -> subprocess.CompletedProcess[str]:
        """Runs a command to its end. It must exit with `status`, unless that is `None`."""
        # Longer than the limits that tests pass to `mosectl`, whose errors say more.
        options = {"timeout": 6 * TIMEOUT, "input": "", **self._options(**options)}
        done = subprocess.run([*map(str, command)], capture_output=True, text=True, **options)
        assert status in (None, done.returncode), f"{done.args} exited with {done.returncode}:\n{done.stderr}"
        return done

    def start_command(self, *command: object, **options: Any) -> Process:
        """Starts a command in the background. Unlike a daemon, it may exit by itself."""
        log = self.directory / f"command-{len(self._commands)}.log"
        self._commands.append(Process(command, log, **self._options(**options)))
        return self._commands[-1]

    def spawn(self, name: str, *command: object, **options: Any) -> Process:
        """Starts a daemon, with its output in `NAME.log`."""
        assert name not in self.daemons, f"{name} has been started: stop or kill it first"
        self.daemons[name] = Process(command, self.directory / f"{name}.log", **self._options(**options))
        return self.daemons[name]

    def stop(self, *names: str) -> None:
        """Sends SIGTERM, and waits until the daemons have exited without an error."""
        for name in names:
            self.daemons[name].process.terminate()
        for name in names:
            status = self.daemons[name].process.wait(TIMEOUT)
            assert status == 0, f"{name} exited with {status}:\n{self.daemons[name].output[-4000:]}"
            self.kill(name)

    def kill(self, name: str) -> None:
        self.daemons.pop(name).kill()

    def wait_until(self, condition: Callable[[], T | None], description: str, **options: Any) -> T:
        """Same as `kit.wait_until`, but fails at once if a daemon has exited."""
        return wait_until(condition, description, check=self.assert_running, **options)

    def assert_running(self) -> None:
        for daemon in list(self.daemons.values()):
            daemon.assert_running()

    def _options(self, programs: Path | None = None, env: Mapping[str, object] = {}, **options: Any) -> dict[str, Any]:
        variables = environment({**self.env, **env}, self._inherit)
        variables["PATH"] = f"{programs or self.programs}:{variables.get('PATH', os.defpath)}"
        return {"env": variables, "cwd": self.directory} | options
