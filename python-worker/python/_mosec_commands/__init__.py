"""Entry points of the console scripts. The programs themselves are in the native extension.

This package is outside `mosec`, because importing that takes longer than most commands of `mosectl`.
"""

import os
import signal
import sys
from importlib.machinery import PathFinder
from importlib.util import find_spec, module_from_spec
from types import ModuleType
from typing import NoReturn

_EXTENSION = "mosec._native"


def mosectl() -> NoReturn:
    _run("mosectl")


def gateway() -> NoReturn:
    _run("mosec-gateway")


def node_agent() -> NoReturn:
    _run("mosec-node-agent")


def control_plane() -> NoReturn:
    _run("mosec-control-plane")


def _run(name: str) -> NoReturn:
    # Python's default handler only sets a flag, which the interpreter does not check while native code runs.
    signal.signal(signal.SIGINT, signal.SIG_DFL)
    # By default, worker processes are started with the same Python executable as this program.
    os.environ.setdefault("MOSEC_PYTHON", sys.executable)
    extension = sys.modules.get(_EXTENSION) or _load_extension()
    sys.exit(extension.run_program(name, sys.argv[1:]))


def _load_extension() -> ModuleType:
    """Loads the extension without its package."""
    package = find_spec("mosec")
    spec = package and PathFinder.find_spec(_EXTENSION, package.submodule_search_locations or [])
    if not spec or not spec.loader:
        sys.exit(f"error: {sys.executable} cannot find {_EXTENSION}: install mosec-cluster again")
    extension = module_from_spec(spec)
    spec.loader.exec_module(extension)
    return extension
