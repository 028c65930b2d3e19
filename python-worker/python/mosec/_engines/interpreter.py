"""Makes `python` and `sys.executable` in the command of an engine mean the interpreter of its pipeline."""

import os
import re
import shlex
import shutil
import sys
from pathlib import Path
from typing import Any

from mosec.log import internal_logger

# Same as in node-agent/src/supervisor/process.rs.
_ENGINE_PYTHON = "MOSEC_INTERNAL_ENGINE_PYTHON"
_FOR_ENGINE = "MOSEC_INTERNAL_FOR_ENGINE_"
_BASE_PYTHON = "MOSEC_INTERNAL_BASE_PYTHON"


def replace_in_commands(spec: dict[str, Any]) -> None:
    """Removes the interpreter that inspects a script from its commands, if the script chooses another for the nodes."""
    chosen = spec["source"].get("flag_defaults", {}).get("python", sys.executable)
    if spec["source"].get("conda") or not _is_same(shutil.which(chosen) or chosen, sys.executable):
        own = "|".join(map(re.escape, [shlex.quote(sys.executable), sys.executable]))
        for engine in filter(None, (stage.get("engine") for stage in spec["stages"])):
            engine["command"] = re.sub(rf"(?<![\w./-])({own})(?![\w./-])", "python", engine["command"])


def prepare(command: list[str], directory: str) -> tuple[list[str], dict[str, str]]:
    """Returns the command and the variables of an engine. It finds the programs next to its interpreter."""
    variables = os.environ | {"TMPDIR": directory}
    for name in os.environ:
        if name.startswith(_FOR_ENGINE):
            variables[name.removeprefix(_FOR_ENGINE)] = variables.pop(name)
    python, base = variables.pop(_ENGINE_PYTHON, sys.executable), variables.pop(_BASE_PYTHON, None)
    path = os.pathsep.join([os.path.dirname(python), variables.get("PATH", os.defpath)])
    for name in ("python", "python3"):
        # Beside /usr/bin/python3.8, these names are missing or mean another version.
        found = shutil.which(name, path=path)
        if not found or (_ENGINE_PYTHON in os.environ and not _is_same(found, python)):
            link = Path(directory, f".{name}", name)
            link.parent.mkdir()
            link.symlink_to(python)
            path = f"{link.parent}{os.pathsep}{path}"
    program = command[0]
    # The `sys.executable` of a script is missing on other hosts, and lacks the requirements on the same host.
    if re.fullmatch(r"/.*/python[\d.]*", program) and (not os.path.exists(program) or _is_same(program, base or "")):
        internal_logger().warning("the engine runs with %s, the Python of its pipeline, instead of %s", python, program)
        program = python
    return [program, *command[1:]], variables | {"PATH": path}


def _is_same(first: str, second: str) -> bool:
    """Also compares the directories, because virtual environments link to the same program."""
    one, other = Path(first), Path(second)
    return (one.resolve(), one.parent.resolve()) == (other.resolve(), other.parent.resolve())
