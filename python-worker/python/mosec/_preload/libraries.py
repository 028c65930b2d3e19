"""Makes common libraries release their threads, connections and locks. Workers create new ones."""

import contextlib
import ctypes
import gc
import multiprocessing
import os
import sys
import tempfile
import weakref
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from mosec._preload.observe import after_import
from mosec.log import internal_logger

_OMP_PAUSE_SOFT = 1


@contextlib.contextmanager
def prepared_for_forks() -> Iterator[None]:
    """Configures the libraries that the block loads, and releases their resources after it."""
    os.environ.setdefault("ORT_DISABLE_TELEMETRY", "1")  # otherwise, the import of ONNX Runtime starts threads
    pid = os.getpid()

    def download_without_xet(constants: Any) -> None:
        """The first download with `hf_xet` starts a thread that never ends. Workers can still use it."""
        if os.getpid() == pid and not getattr(constants, "HF_HUB_DISABLE_XET", True):
            constants.HF_HUB_DISABLE_XET = True
            undo.callback(setattr, constants, "HF_HUB_DISABLE_XET", False)

    with contextlib.ExitStack() as undo:
        if "HF_HUB_DISABLE_XET" not in os.environ:
            after_import("huggingface_hub.constants", download_without_xet)
        yield
    _release_resources()


def _release_resources() -> None:
    """Some steps use private names. If one fails with another version of its library, `checks` finds the resource."""
    for step in (_reset_tqdm, _close_hub, gc.collect, _stop_resource_tracker, _stop_openmp):
        try:
            step()
        except Exception as error:
            internal_logger().debug("cannot prepare a library for forks in %s: %r", step.__name__, error)


def mapped_files() -> set[str]:
    rows = (line.split(maxsplit=5) for line in Path("/proc/self/maps").read_bytes().splitlines())
    return {os.fsdecode(row[5]) for row in rows if len(row) == 6}


def loaded(*prefixes: str) -> list[ctypes.CDLL]:
    """Returns the loaded libraries whose file names have one of these prefixes. Many wheels contain their own copy."""
    found = []
    for path in mapped_files():
        if os.path.basename(path).startswith(prefixes):
            with contextlib.suppress(OSError):  # the file is not a library
                found.append(ctypes.CDLL(path.removesuffix(" (deleted)"), os.RTLD_NOLOAD))
    return found


def _reset_tqdm() -> None:
    """Also removes the lock between processes, which would block all workers after one is killed while it holds it."""
    if not (module := sys.modules.get("tqdm.std")):
        return
    classes = [module.tqdm]
    for each in classes:  # the list grows
        classes += each.__subclasses__()
        if each.monitor:
            each.monitor.exit()
        if isinstance(lock := vars(each).get("_lock"), module.TqdmDefaultWriteLock):
            lock.locks = [lock.th_lock]
    if hasattr(module.TqdmDefaultWriteLock, "mp_lock"):
        del module.TqdmDefaultWriteLock.mp_lock


def _close_hub() -> None:
    if module := sys.modules.get("huggingface_hub.utils._http"):
        (getattr(module, "close_session", None) or module.reset_sessions)()  # renamed in version 1.0


def _stop_resource_tracker() -> None:
    """The lock of tqdm starts this process, unless the start method of `multiprocessing` is `fork`."""
    if (module := sys.modules.get("multiprocessing.resource_tracker")) and not multiprocessing.active_children():
        module._resource_tracker._stop()


def detach_directories() -> list[str]:
    """Returns each `TemporaryDirectory` for the agent to delete. Otherwise, the first worker that exits would do so."""
    paths = []
    finalizers: Any = weakref.finalize
    for finalizer in list(getattr(finalizers, "_registry", ())):
        if (state := finalizer.peek()) and isinstance(state[0], tempfile.TemporaryDirectory):
            finalizer.detach()
            if state[3].get("delete", True):
                paths.append(os.path.abspath(os.fsdecode(state[0].name)))
    return paths


def hide_leak_reports() -> None:
    """For the exit of a fork, which never frees the objects of its template. Nanobind would list them as leaks.

    Replaces only the `stderr` of C, so that messages of Python and C++ still appear. Only glibc allows this.
    """
    libc = ctypes.CDLL(None)
    libc.fopen.restype = ctypes.c_void_p
    if hasattr(libc, "gnu_get_libc_version") and (null := libc.fopen(os.fsencode(os.devnull), b"w")):
        ctypes.c_void_p.in_dll(libc, "stderr").value = null


def _stop_openmp() -> None:
    """In a fork, GNU OpenMP would wait forever for the threads of its pool (PyTorch #17199)."""
    for library in loaded("libgomp"):
        if hasattr(library, "omp_pause_resource_all"):  # since GCC 9
            library.omp_pause_resource_all(_OMP_PAUSE_SOFT)
