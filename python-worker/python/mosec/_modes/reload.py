"""`--reload`: runs the service in a child process and restarts it when a Python file changes.

For development. Polls the modification times of all Python files below the script's directory. Polling needs no package
and works on every file system.
"""

import contextlib
import os
import signal
import subprocess
import sys
import threading
import time
from pathlib import Path
from typing import NoReturn

from mosec import _old_names
from mosec.log import internal_logger

# Seconds between two checks.
_POLL_INTERVAL = 0.3
# Environment variable with the parent's process id. If it is set, this process is the child, which runs the service.
_PARENT_PID_VARIABLE = "MOSEC_INTERNAL_RELOAD"
# Directories that may contain many files but no user code.
_SKIPPED_DIRECTORIES = {"__pycache__", "node_modules", "site-packages"}
# Seconds between a change and the restart, so that an editor can finish saving several files.
_RESTART_DELAY = 0.1

_directory_at_import = None
with contextlib.suppress(OSError):  # the directory was deleted
    _directory_at_import = os.getcwd()

ModificationTimes = dict[str, int]


def run_in_child() -> None:
    """Returns immediately in the child. In the parent, restarts the child on changes and never returns."""
    parent = os.environ.pop(_PARENT_PID_VARIABLE, None)
    if parent is None:
        _supervise()
    threading.Thread(target=_stop_with_parent, args=(int(parent),), name="mosec-reload", daemon=True).start()


def read_modification_times(directory: Path) -> ModificationTimes:
    """Returns the modification time of each Python file below `directory`."""
    times = {}
    for parent_path, directories, files in os.walk(directory):
        # Skip hidden directories, such as .git, and virtual environments, which contain pyvenv.cfg.
        directories[:] = [
            name
            for name in directories
            if not name.startswith(".")
            and name not in _SKIPPED_DIRECTORIES
            and not os.path.exists(os.path.join(parent_path, name, "pyvenv.cfg"))
        ]
        for name in files:
            if name.endswith(".py"):
                path = os.path.join(parent_path, name)
                with contextlib.suppress(FileNotFoundError):  # replaced by an editor at this moment
                    times[path] = os.stat(path).st_mtime_ns
    return times


def changed_files(before: ModificationTimes, after: ModificationTimes) -> list[str]:
    """Returns files that were added, removed or modified."""
    return sorted(path for path in before.keys() | after.keys() if before.get(path) != after.get(path))


def _supervise() -> NoReturn:
    directory = _script_directory()
    stop = threading.Event()
    for number in (signal.SIGTERM, signal.SIGINT):
        signal.signal(number, lambda *_: stop.set())
    internal_logger().info("reload is on: watching %s", directory)
    status = 0
    while not stop.is_set():
        before = read_modification_times(directory)
        env = os.environ | {_PARENT_PID_VARIABLE: str(os.getpid())}
        child = subprocess.Popen([sys.executable, *sys.orig_argv[1:]], env=env, cwd=_start_directory())
        files = _wait_for_change(directory, before, child, stop)
        if files:
            internal_logger().info("restarting because files changed: %s", ", ".join(files))
        child.terminate()  # the child finishes its requests first; does nothing if it has already exited
        status = child.wait()
    sys.exit(status)


def _start_directory() -> str | None:
    """Returns the directory to which the command line refers, because the script may have left it."""
    script = getattr(sys.modules["__main__"], "__file__", "")
    # Python joins the directory and the argument without simplifying them.
    arguments = (argument for argument in sys.orig_argv[1:] if script.endswith(os.sep + argument))
    return next((script.removesuffix(argument) for argument in arguments), _directory_at_import)


def _script_directory() -> Path:
    script = getattr(sys.modules["__main__"], "__file__", None)
    return Path.cwd() if script is None else Path(script).resolve().parent


def _wait_for_change(
    directory: Path, before: ModificationTimes, child: subprocess.Popen[bytes], stop: threading.Event
) -> list[str]:
    """Returns the changed files, or an empty list after a signal."""
    exit_reported = False
    while not stop.wait(_POLL_INTERVAL):
        if files := changed_files(before, read_modification_times(directory)):
            time.sleep(_RESTART_DELAY)
            return files
        if not exit_reported and child.poll() is not None:
            exit_reported = True
            internal_logger().warning("the service exited with status %s; waiting for a change", child.returncode)
    return []


def _stop_with_parent(parent: int) -> None:
    """Stops this process when its parent has exited, so that it does not keep the port after the parent was killed."""
    while os.getppid() == parent:
        time.sleep(_POLL_INTERVAL)
    os.kill(os.getpid(), signal.SIGTERM)


_old_names.add_to(__name__)
