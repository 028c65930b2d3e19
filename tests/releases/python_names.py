"""Prints the Python names, and the flags and variables of scripts, of the installed build as JSON.

Runs with the interpreter of that build. With the path of a release's `names.json`, looks for the names of that release
instead of the ones that this build shows.
"""

import contextlib
import dataclasses
import importlib
import importlib.util
import inspect
import io
import json
import os
import re
import sys
import warnings
from collections.abc import Iterator
from pathlib import Path
from typing import Any
from unittest import mock

MODULES = ["mosec", "mosec.errors", "mosec.mixin", "mosec.protocol", "mosec.testing", "mosec.workers"]
# Mixins import these packages, but their names and parameters do not depend on them.
OPTIONAL_PACKAGES = ["msgpack", "msgspec", "numbin", "pyarrow", "redis"]
# Each option accepts at least one of these values, and has another default.
VALUES = ["7", "7s", "true", "debug", "127.0.0.1:7"]


def public_names() -> Iterator[str]:
    for module in (importlib.import_module(name) for name in MODULES if importlib.util.find_spec(name)):
        defined = [name for name, value in vars(module).items() if inspect.getmodule(value) is module]
        for name in _public(getattr(module, "__all__", defined)):
            yield f"{module.__name__}:{name}"
            value = getattr(module, name)
            classes = inspect.getmro(value) if inspect.isclass(value) else ()
            members = [member for base in classes if base.__module__.startswith("mosec") for member in vars(base)]
            yield from (f"{module.__name__}:{name}.{member}" for member in _public(members))


def _public(names: list[str]) -> list[str]:
    return [name for name in names if not name.startswith("_")]


def signatures(names: list[str]) -> dict[str, list[str] | None]:
    """Returns the parameters of each name that exists, as `NAME KIND required|optional`."""
    found: dict[str, list[str] | None] = {}
    for name in names:
        module, _, path = name.partition(":")
        with contextlib.suppress(ImportError, AttributeError, TypeError, ValueError):
            value: Any = importlib.import_module(module)
            for attribute in path.split("."):
                value = getattr(value, attribute)
            found[name] = None
            found[name] = [_describe(parameter) for parameter in inspect.signature(value).parameters.values()]
    return found


def _describe(parameter: inspect.Parameter) -> str:
    is_required = parameter.default is parameter.empty and not parameter.kind.name.startswith("VAR")
    return f"{parameter.name} {parameter.kind.name.lower()} {'required' if is_required else 'optional'}"


def start_script(arguments: list[str], variables: dict[str, str]) -> tuple[str | None, str]:
    """Creates a server. Returns its options, or `None` if it exits, and its output."""
    output = io.StringIO()
    with (
        mock.patch.object(sys, "argv", ["server.py", *arguments]),
        mock.patch.dict(os.environ, variables),
        # In a worker, a server only reads its options. Otherwise it would check its port, or restart for `--reload`.
        mock.patch("mosec.server.in_worker", True),
        contextlib.redirect_stdout(output),
        contextlib.redirect_stderr(output),
    ):
        try:
            server = importlib.import_module("mosec").Server()
        except SystemExit:
            return None, output.getvalue()
        options = [value for value in vars(server).values() if dataclasses.is_dataclass(value)]
        # A server reads these only when it runs. Releases before 0.3.0 lack them.
        if job_flags := getattr(sys.modules["mosec.server"], "job_flags", None):
            options.append(job_flags.from_environment() | job_flags.from_arguments(arguments))
    return repr(options), output.getvalue()


def effective_options(flags: list[str], variables: list[str]) -> dict[str, list[str]]:
    """Returns the flags and variables that change the options of a server."""
    no_effect = [None, start_script([], {})[0]]
    return {
        "script_flags": [
            flag for flag in flags if any(start_script([flag, value], {})[0] not in no_effect for value in VALUES)
        ],
        "script_variables": [
            name for name in variables if any(start_script([], {name: value})[0] not in no_effect for value in VALUES)
        ],
    }


def main() -> None:
    warnings.simplefilter("ignore")
    sys.modules.update({name: mock.MagicMock() for name in OPTIONAL_PACKAGES})
    if sys.argv[1:]:
        record = json.loads(Path(sys.argv[1]).read_text())
        names, flags, variables = list(record["python"]), record["script_flags"], record["script_variables"]
    else:
        page = start_script(["--help"], {})[1]
        names, flags = list(public_names()), sorted(set(re.findall(r"^  (--[\w-]+)", page, re.MULTILINE)))
        derived = [f"MOSEC_{flag[2:].upper().replace('-', '_')}" for flag in flags]
        variables = sorted({*derived, *re.findall(r"MOSEC_\w+", page)})
    print(json.dumps({"python": signatures(names)} | effective_options(flags, variables)))


if __name__ == "__main__":
    main()
