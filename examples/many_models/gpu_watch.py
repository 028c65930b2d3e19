"""Checks that no two replicas have the same GPU. It reads the processes, and does not ask the cluster."""

import contextlib
import os
import threading
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from itertools import combinations

import psutil

# Much shorter than the start of any model.
SAMPLE_SECONDS = 0.1


@dataclass(frozen=True)
class Replica:
    process_group: int
    gpus: frozenset[str]


class GpuWatch:
    """Watches the descendants of a process during a `with` block, also after they have lost their parent."""

    def __init__(self, pid: int) -> None:
        self.replicas: set[Replica] = set()
        self.conflicts: set[tuple[Replica, Replica]] = set()
        self._root = psutil.Process(pid)
        self._running: dict[psutil.Process, Replica] = {}
        self._stop = threading.Event()

    def __enter__(self) -> "GpuWatch":
        self._task = ThreadPoolExecutor(1).submit(self._watch)
        return self

    def __exit__(self, *_error: object) -> None:
        self._stop.set()
        self._task.result()  # raises the error that ended the watch early

    def _watch(self) -> None:
        while not self._stop.wait(SAMPLE_SECONDS):
            self._add_processes()
            # This comes second, so that a replica and its successor count only if they really overlap.
            self._running = {process: replica for process, replica in self._running.items() if is_alive(process)}
            replicas = sorted(set(self._running.values()), key=lambda replica: replica.process_group)
            self.replicas.update(replicas)
            self.conflicts.update((one, other) for one, other in combinations(replicas, 2) if one.gpus & other.gpus)

    def _add_processes(self) -> None:
        for process in self._root.children(recursive=True):
            # Both errors occur for a process that is exiting.
            with contextlib.suppress(psutil.Error, ProcessLookupError):
                if gpus := process.environ().get("CUDA_VISIBLE_DEVICES"):
                    self._running[process] = Replica(os.getpgid(process.pid), frozenset(gpus.split(",")))


def is_alive(process: psutil.Process) -> bool:
    try:
        return bool(process.is_running() and process.status() != psutil.STATUS_ZOMBIE)
    except psutil.NoSuchProcess:
        return False
