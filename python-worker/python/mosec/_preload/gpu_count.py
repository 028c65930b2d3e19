"""Lets PyTorch count GPUs in a template, and get the same answer as in a new process (ADR 66).

CUDA and NVML both leave state and threads that a fork cannot use, so a short-lived child process asks them.
"""

import contextlib
import ctypes
import os
import signal
import sys
from collections.abc import Callable, Iterator
from select import select
from typing import Any

from mosec._preload import libraries, thread_pools
from mosec._preload.observe import after_import

# CUDA_ERROR_NOT_INITIALIZED and CUDA_ERROR_STUB_LIBRARY.
_UNUSED_DRIVER = (3, 34)
# Seconds for the child. A driver without persistence mode needs a few for each GPU.
_TIMEOUT = 60


def is_cuda_initialized() -> bool:
    """PyTorch does not know if another library has initialized the driver (vLLM #44252)."""
    count = ctypes.byref(ctypes.c_int())
    return any(driver.cuDeviceGetCount(count) not in _UNUSED_DRIVER for driver in libraries.loaded("libcuda.so"))


@contextlib.contextmanager
def counted_in_child() -> Iterator[None]:
    """Uses private names. If another version of PyTorch lacks them, the checks of the template find the driver."""
    pid = os.getpid()

    def replace(owner: Any, name: str) -> None:
        if os.getpid() != pid or not (original := getattr(owner, name, None)):
            return
        known: dict[str | None, int] = {}

        def count() -> int:
            if os.getpid() != pid or is_cuda_initialized():
                return int(original())
            if (visible := os.environ.get("CUDA_VISIBLE_DEVICES")) not in known:
                known[visible] = _ask_child(original)
            return known[visible]

        setattr(owner, name, count)
        undo.callback(setattr, owner, name, original)

    def replace_all(cuda: Any) -> None:
        replace(sys.modules.get("torch._C"), "_cuda_getDeviceCount")
        replace(cuda, "_device_count_nvml")
        replace(cuda, "_device_count_amdsmi")

    with contextlib.ExitStack() as undo:
        after_import("torch.cuda", replace_all)
        yield


def _ask_child(count: Callable[[], int]) -> int:
    """If the child fails, this process counts, so that the user's code gets the exception."""
    reader, writer = os.pipe()
    if (pid := os.fork()) == 0:
        try:
            os.write(writer, b"%d" % count())
        finally:
            os._exit(0)
    os.close(writer)
    answer = os.read(reader, 32) if select([reader], [], [], _TIMEOUT)[0] else b""
    os.close(reader)
    with contextlib.suppress(ChildProcessError, ProcessLookupError):  # user code may ignore SIGCHLD
        os.kill(pid, signal.SIGKILL)
        os.waitpid(pid, 0)
    thread_pools.restart_openblas()
    return int(answer or count())
