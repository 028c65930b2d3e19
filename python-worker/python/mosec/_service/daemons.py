"""Watches processes that a service depends on. If one exits, the server stops."""

import contextlib
import multiprocessing.process
import subprocess
import threading
from collections.abc import Callable, Iterator

from mosec import _old_names

Process = subprocess.Popen[bytes] | subprocess.Popen[str] | multiprocessing.process.BaseProcess


class Daemons(_old_names.DaemonsMethods):
    """Processes registered with `Server.register_daemon`, by name. The server does not stop them when it stops."""

    def __init__(self) -> None:
        self._processes: dict[str, Process] = {}

    def register(self, name: str, process: Process) -> None:
        if not isinstance(name, str):
            raise AssertionError("daemon name should be a string")
        if not isinstance(process, subprocess.Popen | multiprocessing.process.BaseProcess):
            raise AssertionError(f"{type(process)} is not a process or subprocess")
        self._processes[name] = process

    def find_exited(self) -> tuple[str, int] | None:
        """Returns the name and exit code of a process that has exited, if any."""
        for name, process in self._processes.items():
            code = process.poll() if isinstance(process, subprocess.Popen) else process.exitcode
            if code is not None:
                return name, code
        return None

    def terminate(self) -> list[str]:
        """Terminates all processes, for `mosec.inspect`, and returns their names."""
        for process in self._processes.values():
            if isinstance(process, subprocess.Popen) or process.is_alive():
                process.terminate()
        return list(self._processes)

    @contextlib.contextmanager
    def watching(self, on_exit: Callable[[str], None], interval: float) -> Iterator[None]:
        """Checks the processes every `interval` seconds in a thread, during a `with` block.

        When the first one exits, calls `on_exit` with an error message and stops checking.
        """
        stop = threading.Event()
        if self._processes:
            arguments = (on_exit, interval, stop)
            threading.Thread(target=self._watch, args=arguments, name="mosec-daemons", daemon=True).start()
        try:
            yield
        finally:
            stop.set()

    def _watch(self, on_exit: Callable[[str], None], interval: float, stop: threading.Event) -> None:
        while (exited := self.find_exited()) is None:
            if stop.wait(interval):
                return
        name, code = exited
        on_exit(f"mosec daemon [{name}] exited on error code: {code}")
