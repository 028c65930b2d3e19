"""Defines the two sides of the comparison: the reference, which is MOSEC from PyPI, and this project."""

import os
import sys
from dataclasses import dataclass
from pathlib import Path

from kit import ROOT

SERVICES = Path(__file__).resolve().parent.parent / "services"
REFERENCE = "reference"
OURS = "ours"
# This project, with the service on a cluster.
CLUSTER = "cluster"


@dataclass(frozen=True)
class Side:
    """One side: its name, and the Python interpreter in which its package is installed."""

    name: str
    python: str

    @property
    def is_reference(self) -> bool:
        return self.name == REFERENCE


def get_side(name: str) -> Side:
    """Returns a side by name. This project's wheel is installed in the Python that runs the tests."""
    if name != REFERENCE:
        return Side(name, sys.executable)
    python = os.environ.get("MOSEC_COMPAT_REFERENCE", str(ROOT / "target" / "reference-venv" / "bin" / "python"))
    return Side(REFERENCE, python)
