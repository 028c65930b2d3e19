"""Runs the same scripts with MOSEC and with this project, and compares their observations."""

from .case import ABSENT, ANY, Case, Difference, Gap, case, detailed_decoding_errors, on_cluster
from .run import Run
from .sides import Side
from .wire import Connection, Response, Stream

__all__ = [
    "ABSENT",
    "ANY",
    "Case",
    "Connection",
    "Difference",
    "Gap",
    "Response",
    "Run",
    "Side",
    "Stream",
    "case",
    "detailed_decoding_errors",
    "on_cluster",
]
