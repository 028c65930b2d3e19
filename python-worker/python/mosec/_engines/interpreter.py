"""Makes `python` and `sys.executable` in the command of an engine mean the interpreter of its pipeline."""

import errno
import os
import re
import shutil
import sys
from pathlib import Path
from typing import Any

from mosec.log import internal_logger

# Same as in node-agent/src/supervisor/process.rs.
_ENGINE_PYTHON = "MOSEC_INTERNAL_ENGINE_PYTHON"
_FOR_ENGINE = "MOSEC_INTERNAL_FOR_ENGINE_"
_BASE_PYTHON = "MOSEC_INTERNAL_BASE_PYTHON"
_SCRIPT_PYTHON = "MOSEC_INTERNAL_SCRIPT_PYTHON"


def record_in_stages(spec: dict[str, Any]) -> None:
    """Records which path in the commands of a script is its `sys.executable`."""
    for stage in spec["stages"]:
        if sys.executable in stage.get("engine", {}).get("command", ""):
            each = stage.get("env") or [{}] * stage["replicas"]
            stage["env"] = [env | {_SCRIPT_PYTHON: sys.executable} for env in each]


def prepare(command: list[str], directory: str) -> tuple[list[str], dict[str, str]]:
    """Returns the command and the variables of an engine. It finds the programs next to its interpreter."""
    variables = os.environ | {"TMPDIR": directory}
    for name in os.environ:
        if name.startswith(_FOR_ENGINE):
            variables[name.removeprefix(_FOR_ENGINE)] = variables.pop(name)
    python, base = variables.pop(_ENGINE_PYTHON, sys.executable), variables.pop(_BASE_PYTHON, None)
    path = os.pathsep.join([os.path.dirname(python), variables.get("PATH", os.defpath)])
    is_foreign, is_venv = _ENGINE_PYTHON in os.environ, Path(python).parent.parent.joinpath("pyvenv.cfg").exists()
    for name in () if is_venv else ("python", "python3"):
        # Beside /usr/bin/python3.8, these names are missing or mean another version.
        found = shutil.which(name, path=path)
        if not found or (is_foreign and not _is_same(found, python)):
            link = Path(directory, f".{name}", name)
            link.parent.mkdir()
            link.symlink_to(python)
            path = f"{link.parent}{os.pathsep}{path}"
    # The interpreter of a script is missing on other hosts, and lacks the pipeline's packages on the same host.
    local = variables.pop(_SCRIPT_PYTHON, None)
    if local and (is_foreign or not os.path.exists(local) or (base and _is_same(local, base))):
        internal_logger().info("the engine runs with %s, the Python of its pipeline, instead of %s", python, local)
        command = [re.sub(rf"(?<![\w./-]){re.escape(local)}(?![\w./-])", lambda _: python, word) for word in command]
    if "/" not in command[0]:
        _check_program(command[0], path, python if is_foreign else None)
    return command, variables | {"PATH": path}


def _check_program(name: str, path: str, python: str | None) -> None:
    """Raises `OSError` if a program is not on `path`, or is a script for another interpreter than `python`."""
    # An unreadable directory on the path would turn this into "Permission denied".
    if not shutil.which(name, os.F_OK, path):
        raise FileNotFoundError(errno.ENOENT, os.strerror(errno.ENOENT), name)
    found = shutil.which(name, os.R_OK | os.X_OK, path)
    if python and found and Path(found).parent != Path(python).parent:
        with open(found, "rb") as file:
            other = re.match(r"#! ?(/\S*/python[\d.]*)\s", os.fsdecode(file.readline(4096)))
        if other and not _is_same(other[1], python):
            raise OSError(f"{found} belongs to another Python: add its package to `requirements`, or write this path")


def _is_same(first: str, second: str) -> bool:
    """Also compares the directories, because virtual environments link to the same program."""
    one, other = Path(first), Path(second)
    return (one.resolve(), one.parent.resolve()) == (other.resolve(), other.parent.resolve())
