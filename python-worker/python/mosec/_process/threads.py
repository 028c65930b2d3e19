"""Limits the threads of PyTorch, OpenMP and BLAS as the node agent has chosen, and starts those of the runner."""

import _thread
import contextlib
import os
from collections.abc import Iterator

from mosec._process.import_hook import before_import

# PyTorch, MKL, OpenBLAS, BLIS and numexpr read this variable if their own is not set. Setting `MKL_NUM_THREADS`, too,
# would override a script that sets only this one.
VARIABLE = "OMP_NUM_THREADS"
# Numerical libraries import one of these packages before they read the variable.
_PACKAGES = ("numpy", "torch")

#: Starts a thread that may block in native code. Saved before user code runs, because gevent replaces the function.
start_native_thread = _thread.start_new_thread
#: Whether `default_threads` has set the variable.
has_set_default = False
# Whether this process is a fork with its own default.
_is_replaced = False


@contextlib.contextmanager
def default_threads(count: int | None) -> Iterator[None]:
    """Sets the default for the user's code, which the block loads.

    The variable is set as late as possible, so that `os.environ.setdefault` at the top of a script has its effect.
    """
    is_limited = _is_limited(count)

    def set_default() -> None:
        global has_set_default
        if is_limited and not _is_replaced and not os.environ.get(VARIABLE):
            os.environ[VARIABLE], has_set_default = str(count), True

    before_import(_PACKAGES, set_default)
    yield
    set_default()


def replace_default(count: int | None) -> None:
    """Sets the default of a fork, for the libraries that its template has not loaded."""
    global _is_replaced
    _is_replaced = True
    os.environ.pop(VARIABLE, None)
    if _is_limited(count):
        os.environ[VARIABLE] = str(count)


def _is_limited(count: int | None) -> bool:
    # With all processors of the host, the libraries know better: PyTorch counts only physical cores.
    return count is not None and count < (os.cpu_count() or 1)
