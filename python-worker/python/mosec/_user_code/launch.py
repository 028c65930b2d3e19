"""Passes the state of the script's interpreter to workers, as far as the specification does not contain it."""

import json
import multiprocessing
import os
import subprocess
import sys
from multiprocessing import process
from typing import TypedDict

#: Environment variable with a `Launch` as JSON.
VARIABLE = "MOSEC_INTERNAL_LAUNCH"


class Launch(TypedDict, total=False):
    """Keys with the usual value are left out."""

    #: Name of the main module, if the program runs as with `python -m`.
    module: str
    #: First entry of `sys.argv`.
    program: str
    #: Options of the interpreter, such as `-O`.
    flags: list[str]
    #: Start method of `multiprocessing` that the script has chosen.
    start_method: str
    #: Directory to which a deployed script has changed. A relative path starts at the uploaded directory.
    directory: str
    #: Replace the values of the specification, which can contain only UTF-8.
    main: str
    argv: list[str]


def interpreter_flags() -> list[str]:
    """Returns the options with which `multiprocessing` starts the interpreter of a child."""
    flags: list[str] = subprocess._args_from_interpreter_flags()  # type: ignore[attr-defined]
    # Workers always have -P, and get their search path later.
    return [flag for flag in flags if flag != "-P"]


def chosen_start_method() -> str | None:
    """Returns the start method of `multiprocessing` in this process, unless it is the default of Linux."""
    method = multiprocessing.get_start_method(allow_none=True)
    # "spawn" is the default on macOS, but a script may be deployed from there to Linux.
    return None if method != "spawn" and method == multiprocessing.get_all_start_methods()[0] else method


def restart_with_flags() -> None:
    """Replaces this worker process by one with the interpreter options of the script, if it lacks any of them."""
    launch = take()
    flags = launch.pop("flags", [])
    if launch:
        os.environ[VARIABLE] = json.dumps(launch)
    if not set(flags) <= set(interpreter_flags()):
        os.execv(sys.executable, [sys.executable, *flags, *sys.orig_argv[1:]])


def take() -> Launch:
    """Returns the description that this process has received, and hides it from user code."""
    launch: Launch = json.loads(os.environ.pop(VARIABLE, "{}"))
    return launch


def become_child(number: int, start_method: str | None) -> None:
    """Makes `multiprocessing` describe this process as a child, because some code runs only in the parent."""
    multiprocessing.current_process().name = f"SpawnProcess-{number}"
    # The pipe never closes, so the parent counts as alive. A worker does not outlive its node agent.
    sentinel, _ = os.pipe()
    process._parent_process = process._ParentProcess("MainProcess", os.getppid(), sentinel)  # type: ignore[attr-defined]
    if start_method is not None:
        # `set_start_method` would make a later call in user code fail.
        default = multiprocessing.context._default_context
        default._default_context = multiprocessing.get_context(start_method)  # type: ignore[attr-defined]
