"""Checks that each fork can still initialize CUDA, and with its own GPUs."""

import os
import sys
from collections.abc import Iterator
from typing import Any, Self

from mosec._preload import gpu_count
from mosec._spec import WorkerSpec

_VARIABLE = "CUDA_VISIBLE_DEVICES"
# Modules with the methods of `os.environ`.
_MAPPING_MODULES = (__name__, "os", "collections.abc", "_collections_abc")


class GpuCheck:
    """During a `with` block, records the first use of `CUDA_VISIBLE_DEVICES`, if its value can differ among workers."""

    def __init__(self, spec: WorkerSpec) -> None:
        values = {env.get(_VARIABLE) for env in spec["stage"].get("env", [])}
        self._can_differ = spec.get("several_gpus") or len(values) > 1
        self._has_equal_counts = len({value and (value.count(","), value.startswith("-")) for value in values}) <= 1
        self._original = type(os.environ)
        self._place: str | None = None

    def __enter__(self) -> Self:
        record = self._record
        # An equal string with another identity shows that code only copies all variables, as for a subprocess.
        listed = _VARIABLE.encode().decode()

        class Environment(self._original):  # type: ignore[name-defined,misc]
            def __iter__(self) -> Iterator[str]:
                return (listed if name == listed else name for name in super().__iter__())

            def __getitem__(self, name: str) -> Any:
                if name == listed and name is not listed:
                    record()
                return super().__getitem__(name)

            def __setitem__(self, name: str, value: str) -> None:
                self.get(name)
                super().__setitem__(name, value)

            def __delitem__(self, name: str) -> None:
                self.get(name)
                super().__delitem__(name)

        if self._can_differ:
            os.environ.__class__ = Environment
        return self

    def __exit__(self, *_error: object) -> None:
        if isinstance(os.environ, self._original):
            os.environ.__class__ = self._original

    def refusal(self) -> str | None:
        """Returns why this process must not fork."""
        if gpu_count.is_cuda_initialized():
            return "the preloaded code has initialized CUDA, which a fork cannot use: use the GPU only in `__init__`"
        if self._place:
            return f"{self._place} uses {_VARIABLE}, which differs among workers: run this code in `__init__`"
        return None

    def _record(self) -> None:
        frame = sys._getframe()
        while frame.f_back and frame.f_globals.get("__name__") in _MAPPING_MODULES:
            frame = frame.f_back
        only_counts = frame.f_globals.get("__name__") in ("torch.cuda", gpu_count.__name__)
        if not (self._place or (only_counts and self._has_equal_counts)):
            self._place = f"{frame.f_code.co_filename}:{frame.f_lineno}"
