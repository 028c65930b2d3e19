"""Entry points of the console scripts. The programs themselves are in the native extension."""

import os
import signal
import sys
from typing import NoReturn

from mosec import _native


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
    sys.exit(_native.run_program(name, sys.argv[1:]))
