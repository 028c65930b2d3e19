"""Applies the agent's number of threads in a fork. The libraries have read `OMP_NUM_THREADS` in the template."""

import os
import sys
from pathlib import Path
from types import ModuleType

from mosec._preload import libraries
from mosec._preload.checks import other_thread_ids
from mosec._preload.observe import after_import, before_call
from mosec._process import threads

# Wheels rename the functions of their copy of OpenBLAS.
_OPENBLAS = [f"{prefix}openblas_%s_num_threads{suffix}" for prefix in ("", "scipy_") for suffix in ("", "64_")]
# Limit of OpenBLAS in the wheels of NumPy and SciPy.
_MAX_OPENBLAS_THREADS = 64


class ThreadPools:
    """Create this before user code runs. `count`: the agent's number for the template."""

    def __init__(self, count: int | None) -> None:
        #: Ids of the threads that `torch.set_num_threads` starts for QNNPACK. PyTorch replaces them in a fork.
        self.replaceable: set[int] = set()
        self._count = count
        self._is_torch_configured = False
        self._variable_changes = 0
        after_import("torch", self._watch_torch)
        before_call(os, "putenv", self._record_variable)

    def resize(self, count: int | None) -> None:
        """Call this in a fork. Changes the pools whose size the user has not chosen."""
        if sys.platform != "linux":
            raise NotImplementedError("preload needs Linux")
        processors = len(os.sched_getaffinity(0))
        old = new = self._count or processors
        if count != self._count and self._is_variable_default():
            new = count or processors
            threads.replace_default(count)
            self._resize_openmp(old, new)
        _resize_openblas(old, old if os.environ.get("OPENBLAS_NUM_THREADS") else new)

    def _is_variable_default(self) -> bool:
        return not os.environ.get(threads.VARIABLE) or (threads.has_set_default and self._variable_changes == 1)

    def _resize_openmp(self, old: int, new: int) -> None:
        torch = sys.modules.get("torch")
        is_chosen = self._is_torch_configured or os.environ.get("MKL_NUM_THREADS")
        chosen = torch.get_num_threads() if torch and is_chosen else None
        for library in libraries.loaded("libgomp", "libiomp5", "libomp.", "libomp-"):
            if library.omp_get_max_threads() == old:
                library.omp_set_num_threads(new)
        if torch:
            torch.set_num_threads(chosen or min(new, _physical_cores() or new))

    def _watch_torch(self, module: ModuleType) -> None:
        if set_count := getattr(module, "set_num_threads", None):

            def record(count: int) -> None:
                earlier = other_thread_ids()
                set_count(count)
                self.replaceable |= other_thread_ids() - earlier
                self._is_torch_configured = True

            before_call(module, "set_num_threads", record)

    def _record_variable(self, name: str | bytes, _value: object) -> None:
        self._variable_changes += os.fsdecode(name) == threads.VARIABLE


def restart_openblas() -> None:
    """Call this in a process that has forked, which has ended the pool."""
    _resize_openblas(old=0, new=0)  # no pool has this size, so each keeps its own


def _resize_openblas(old: int, new: int) -> None:
    """Also sets an unchanged size, which starts the pool. Otherwise, `linalg.inv` can hang (OpenBLAS #5520)."""
    for library in libraries.loaded("libopenblas", "libscipy_openblas"):
        for name in _OPENBLAS:
            if hasattr(library, name % "get"):
                size = library[name % "get"]()
                library[name % "set"](new if size in (old, min(old, _MAX_OPENBLAS_THREADS)) else size)


def _physical_cores() -> int:
    """Returns the limit of PyTorch's own default, or 0 if it is unknown."""
    try:
        files = Path("/sys/devices/system/cpu").glob("cpu*/topology/thread_siblings_list")
        return len({file.read_text() for file in files})
    except OSError:
        return 0
