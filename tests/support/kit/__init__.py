"""Starts clusters and servers for tests and benchmarks. tests/README.md has an example.

The kit runs in several virtual environments, so it uses only the standard library. Only `plugin` imports pytest,
only `browser` Selenium, and only `otlp` OpenTelemetry.
"""

from .addresses import HOST, free_address, free_port
from .client import Response, call, fetch, fetch_text, read_metric
from .clock import Clock
from .cluster import Cluster
from .load import Load
from .network import Network
from .process import Process, is_running
from .sandbox import PROGRAMS, ROOT, Sandbox
from .standalone import Program, Service
from .waiting import TIMEOUT, WaitTimeout, wait_until

__all__ = [
    "HOST",
    "PROGRAMS",
    "ROOT",
    "TIMEOUT",
    "Clock",
    "Cluster",
    "Load",
    "Network",
    "Process",
    "Program",
    "Response",
    "Sandbox",
    "Service",
    "WaitTimeout",
    "call",
    "fetch",
    "fetch_text",
    "free_address",
    "free_port",
    "is_running",
    "read_metric",
    "wait_until",
]
