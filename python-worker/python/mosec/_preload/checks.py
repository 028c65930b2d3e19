"""Finds resources that a fork would lose, such as threads, or share with other workers, such as connections."""

import contextlib
import gc
import multiprocessing
import os
import signal
import sys
import threading
import time
from collections.abc import Callable
from pathlib import Path

from mosec._preload import exporters
from mosec._preload.libraries import mapped_files

# Seconds for threads that are about to end. Pools do not always wait for theirs.
_THREAD_GRACE = 2.0
# pyarrow starts this thread. jemalloc works without it in a fork.
_HARMLESS_THREAD = "jemalloc_bg_thd"
# NVML opens NVIDIA's devices to count them. `gpus` checks for CUDA.
_HARMLESS_FILES = ("/dev/null", "/dev/random", "/dev/urandom", "/dev/nvidia")
# Names in /proc/self/maps of semaphores, and of shared memory without a file.
_SHARED_MEMORY = ("/dev/shm/sem.", "/dev/zero")
_KINDS = {"socket": "a socket", "pipe": "a pipe", "anon_inode": "an event loop or a similar descriptor"}


def refusal(own_files: set[str], harmless_threads: set[int]) -> str | None:
    """Returns why this process must not fork. `own_files`: the result of `open_files` before user code ran."""
    if _has_child():
        return "the preloaded code has started a process, which all workers would share: start it in `__init__`"
    restarting = exporters.flush()
    # The trial comes second, because it can hang while another thread uses OpenBLAS.
    if not (threads := _lasting(lambda: _python_threads(restarting))):
        _fork_for_trial()
        threads = _lasting(lambda: _native_threads(harmless_threads | restarting))
    if threads:
        return (
            f"the preloaded code has started threads ({', '.join(sorted(threads))}), which a fork would lose: "
            "create clients and run the model only in `__init__`"
        )
    if parent := multiprocessing.parent_process():
        own_files = own_files | {descriptors().get(parent.sentinel, "")}
    if files := [name for name in open_files() - own_files if not name.startswith(_HARMLESS_FILES)]:
        names = ", ".join(sorted({_KINDS.get(name.partition(":")[0]) or f"the file {name!r}" for name in files}))
        return f"the preloaded code has opened {names}, which all workers would share: open it in `__init__`"
    if any(name.startswith(_SHARED_MEMORY) for name in mapped_files()):
        return (
            "the preloaded code has created shared memory or a lock of `multiprocessing`, which all workers would "
            "share: create it in `__init__`"
        )
    if (path := _bound_file_lock()) is not None:
        return f"the preloaded code keeps a file lock for {path!r}, which a fork cannot use: create it in `__init__`"
    if any(signal.getitimer(timer)[0] for timer in (signal.ITIMER_REAL, signal.ITIMER_VIRTUAL, signal.ITIMER_PROF)):
        return "the preloaded code has set a timer of `signal`, which a fork would lose: set it in `__init__`"
    return None


def open_files() -> set[str]:
    return set(descriptors().values())


def descriptors() -> dict[int, str]:
    """Returns the open descriptors, each with a path or with a name such as `pipe:[123]`."""
    found = {}
    for number in os.listdir("/proc/self/fd"):
        with contextlib.suppress(FileNotFoundError):  # the descriptor of the directory itself
            found[int(number)] = os.readlink(f"/proc/self/fd/{number}")
    return found


def _bound_file_lock() -> str | None:
    """Returns the path of a lock of `filelock` that only its creator may acquire. Old versions have no such rule."""
    if not (module := sys.modules.get("filelock")):
        return None
    classes = [each for name, each in vars(module).items() if name.endswith("Lock") and isinstance(each, type)]
    for each in classes:  # the list grows
        classes += type.__subclasses__(each)
    locks = (each for each in gc.get_referrers(*set(classes)) if type(each) in classes)
    return next((str(getattr(lock, "lock_file", "")) for lock in locks if hasattr(lock, "_creator_pid")), None)


def _has_child() -> bool:
    if sys.platform != "linux":
        raise NotImplementedError("preload needs Linux")
    try:
        while os.waitid(os.P_ALL, 0, os.WEXITED | os.WNOHANG):
            pass
    except ChildProcessError:
        return False
    return True


def _fork_for_trial() -> None:
    """Runs the handlers with which libraries prepare for a fork. That of OpenBLAS ends its threads."""
    if (pid := os.fork()) == 0:
        os._exit(0)
    with contextlib.suppress(ChildProcessError, ProcessLookupError):  # user code may ignore SIGCHLD
        os.kill(pid, signal.SIGKILL)  # a handler may wait for a lost thread
        os.waitpid(pid, 0)


def _lasting(find_threads: Callable[[], set[str]]) -> set[str]:
    deadline = time.monotonic() + _THREAD_GRACE
    while (names := find_threads()) and time.monotonic() < deadline:
        time.sleep(0.005)
    return names


def _python_threads(ignored: set[int]) -> set[str]:
    # `threading` also lists native threads that have once called it, even after their end.
    others = other_thread_ids() - ignored
    return {thread.name for thread in threading.enumerate() if thread.native_id in others}


def _native_threads(ignored: set[int]) -> set[str]:
    names = set()
    for thread in other_thread_ids() - ignored:
        with contextlib.suppress(FileNotFoundError, ProcessLookupError):
            names.add(Path(f"/proc/self/task/{thread}/comm").read_text(errors="replace").strip())
    return names - {_HARMLESS_THREAD}


def other_thread_ids() -> set[int]:
    return set(map(int, os.listdir("/proc/self/task"))) - {int(os.readlink("/proc/self"))}
