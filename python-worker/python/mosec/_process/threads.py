"""Limits the threads of PyTorch, OpenMP and BLAS as the node agent has chosen, and starts those of the runner."""

import _thread
import contextlib
import os
from collections.abc import Iterator

from mosec._process.import_hook import before_import

# PyTorch, MKL, OpenBLAS, BLIS and numexpr read this variable if their own is not set. Setting `MKL_NUM_THREADS`, too,
# would override a script that sets only this one.
_VARIABLE = "OMP_NUM_THREADS"
# Numerical libraries import one of these packages before they read the variable.
_PACKAGES = ("numpy", "torch")

#: Starts a thread that may block in native code. Saved before user code runs, because gevent replaces the function.
start_native_thread = _thread.start_new_thread


@contextlib.contextmanager
def default_threads(count: int | None) -> Iterator[None]:
    """Sets the default for the user's code, which the block loads.

    The variable is set as late as possible, so that `os.environ.setdefault` at the top of a script has its effect.
    """
    # With all processors of the host, the libraries know better: PyTorch counts only physical cores.
    is_limited = count is not None and count < (os.cpu_count() or 1)

    def set_default() -> None:
        if is_limited and not os.environ.get(_VARIABLE):
            os.environ[_VARIABLE] = str(count)

    before_import(_PACKAGES, set_default)
    yield
    set_default()
