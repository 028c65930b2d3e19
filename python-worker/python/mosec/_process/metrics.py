"""Sends the metrics in the default registry of `prometheus_client` to the node agent (ADR 32)."""

import atexit
import contextlib
import copy
import os
import signal
import socket
import sys
import threading
import time
from collections.abc import Iterator
from types import SimpleNamespace
from typing import Any

from mosec import errors
from mosec._process.import_hook import before_import
from mosec.log import internal_logger

_PACKAGE = "prometheus_client"
# Same limits as in the node agent.
_MAX_SERIES = 10_000
_MAX_PAGE_BYTES = 2 << 20
_END_OF_PAGE = b"# EOF\n"
# Shortest and longest pause between two pages, in seconds.
_MIN_PAUSE, _MAX_PAUSE = 1.0, 60.0
# A pause is this many times the processor time of its page, which may delay requests because it needs the GIL.
_PAUSE_FACTOR = 100
# Maximum time by which the last page delays the end of the process, and a page delays a fork, in seconds.
_MAX_DELAY = 2.0
_MAX_WARNINGS = 100
# The agent measures processes itself, and a `MultiProcessCollector` contains the counts of other workers.
_SKIPPED_COLLECTORS = ("GCCollector", "PlatformCollector", "ProcessCollector", "MultiProcessCollector")


def export_metrics() -> None:
    """Sends metrics until the process exits. Does nothing unless user code imports `prometheus_client`."""
    # Processes that user code starts must not get the variable.
    if socket_name := os.environ.pop("MOSEC_WORKER_METRICS_SOCKET", None):
        before_import([_PACKAGE], _Exporter(socket_name).start)


class _Exporter:
    """Sends pages from a thread of its own, because the main thread may wait for requests or run a long one."""

    def __init__(self, socket_name: str) -> None:
        self._address = socket_name if socket_name.startswith("/") else f"\0{socket_name}"
        self._pid = os.getpid()
        self._thread = threading.Thread(target=self._run, name="mosec-metrics", daemon=True)
        self._is_ending = threading.Event()
        # Held while the thread may hold locks of metrics, which would stay locked forever in a forked child.
        self._collecting = threading.RLock()
        self._warned: set[str] = set()

    def start(self) -> None:
        if os.getpid() == self._pid:
            os.register_at_fork(before=self._pause, after_in_parent=self._resume, after_in_child=self._resume)
            self._thread.start()
            atexit.register(self._finish)

    def _finish(self) -> None:
        if os.getpid() == self._pid:
            self._is_ending.set()
            self._thread.join(_MAX_DELAY)

    def _pause(self) -> None:
        self._collecting.acquire(timeout=_MAX_DELAY)

    def _resume(self) -> None:
        with contextlib.suppress(RuntimeError):  # `_pause` has timed out
            self._collecting.release()

    def _run(self) -> None:
        signal.pthread_sigmask(signal.SIG_BLOCK, signal.valid_signals())  # they must interrupt the main thread
        sent, pause, is_last = _END_OF_PAGE, _MIN_PAUSE, False
        while not is_last:
            is_last = self._is_ending.wait(pause)
            started = time.thread_time()
            try:
                with self._collecting:
                    page = self._create_page()
                if page != sent:
                    with socket.socket(socket.AF_UNIX) as connection:
                        connection.connect(self._address)
                        connection.sendall(page, getattr(socket, "MSG_NOSIGNAL", 0))
                    sent = page
            except Exception as error:
                self._warn("the metrics of this worker", errors.summarize(error))
            pause = min(max(_MIN_PAUSE, (time.thread_time() - started) * _PAUSE_FACTOR), _MAX_PAUSE)

    def _create_page(self) -> bytes:
        """Returns the metrics that fit into the limits. Small ones come first, so that a large one displaces none."""
        # Importing the package here could deadlock with the thread that is still importing it.
        package: Any = sys.modules.get(_PACKAGE)
        if not all(hasattr(package, name) for name in ("REGISTRY", "generate_latest", "Counter")):
            return _END_OF_PAGE
        page, series = bytearray(), 0
        for metric, is_cumulative in sorted(self._collect(package), key=lambda pair: len(pair[0].samples)):
            try:
                if series + len(metric.samples) > _MAX_SERIES:
                    raise ValueError(f"a worker can have {_MAX_SERIES} time series: use fewer values of labels")
                text = _format(package, metric, is_cumulative)
                if len(page) + len(text) + len(_END_OF_PAGE) > _MAX_PAGE_BYTES:
                    raise ValueError(f"a worker can have {_MAX_PAGE_BYTES} bytes of metrics: use shorter labels")
            except Exception as error:
                self._warn(f"the metric {metric.name!r}", errors.summarize(error))
            else:
                page += text
                series += len(metric.samples)
        return bytes(page) + _END_OF_PAGE

    def _collect(self, package: Any) -> Iterator[tuple[Any, bool]]:
        """Yields each metric that has time series, and whether it counts from the start of this process."""
        # The public `collect` ends at the first collector that fails.
        for collector in list(getattr(package.REGISTRY, "_collector_to_names", [package.REGISTRY])):
            if type(collector).__name__ in _SKIPPED_COLLECTORS:
                continue
            # Other collectors may read totals that outlive the process.
            is_counted_here = isinstance(collector, (package.Counter, package.Histogram, package.Summary))
            try:
                for metric in map(copy.copy, collector.collect()):
                    # The time of creation would contradict counters that continue after a restart.
                    metric.samples = [sample for sample in metric.samples if sample.name != f"{metric.name}_created"]
                    if metric.samples:
                        yield metric, is_counted_here
            except Exception as error:
                name = getattr(collector, "_name", type(collector).__name__)
                self._warn(f"the collector {name!r}", errors.summarize(error))

    def _warn(self, subject: str, reason: str) -> None:
        if subject not in self._warned and len(self._warned) < _MAX_WARNINGS:
            self._warned.add(subject)
            internal_logger().warning("cannot export %s: %s", subject, reason)


def _format(package: Any, metric: Any, is_cumulative: bool) -> bytes:
    """Returns the lines of one metric. Changes `metric`."""
    metric.documentation = _to_valid_text(metric.documentation)
    metric.samples = [
        sample._replace(labels={name: _to_valid_text(value) for name, value in sample.labels.items()})
        for sample in metric.samples
    ]
    text: bytes = package.generate_latest(SimpleNamespace(collect=lambda: [metric]))
    # The first line is `# HELP name`, with the name in the form that the library has given it.
    return b"# CUMULATIVE %b\n%b" % (text.split(maxsplit=3)[2], text) if is_cumulative else text


def _to_valid_text(value: object) -> str:
    """Escapes null characters and surrogates, which a client can put into a label with JSON."""
    return str(value).replace("\0", r"\x00").encode("utf-8", "backslashreplace").decode()
