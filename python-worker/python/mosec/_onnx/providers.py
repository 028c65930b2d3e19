"""Selects the execution providers of ONNX Runtime, and warns if a model does not run on them."""

import contextlib
import ctypes
import os
import sys
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import onnxruntime

from mosec import _status

_CPU, _CUDA = "CPUExecutionProvider", "CUDAExecutionProvider"
_NEED_CUDA = {_CUDA, "TensorrtExecutionProvider"}
_INSTALL = "list `onnxruntime-gpu[cuda,cudnn]` in `requirements`, and not `onnxruntime`"
# Each library comes after those that it needs.
_LIBRARIES = ("cudart", "nvJitLink", "nvrtc", "cublasLt", "cublas", "curand", "cufft", "cudnn")
# The devices of NVIDIA's driver, of WSL and of a Jetson.
_DRIVER_FILES = ("/dev/nvidiactl", "/dev/dxg", "/dev/nvgpu")


class Providers:
    """ONNX Runtime replaces a provider that fails, at the start or in any later call, and raises no error."""

    def __init__(self, chosen: Sequence[str] | None, label: str) -> None:
        """`chosen`: the argument `providers` of the worker. `label`: names the worker in warnings."""
        available = onnxruntime.get_available_providers()
        if chosen and not all(name in available for name in chosen):  # it would fall back to the CPU
            raise ValueError(f"expected a list with some of {available} as `providers`, found {chosen!r}")
        self.names = list(chosen or (name for name in (_CUDA, _CPU) if name in available))
        self._is_default = not chosen
        self._label = label
        self._in_use: list[str] = []

    def load_libraries(self) -> None:
        """Loads the CUDA libraries that pip has installed, because they are not on the search path of the system."""
        if not _NEED_CUDA.intersection(self.names):
            return
        # ONNX Runtime looks only in its own directory, but pip skips the wheels that the node's interpreter has.
        for file in _find_libraries(sys.path):
            with contextlib.suppress(OSError):
                ctypes.CDLL(str(file))
        if hasattr(onnxruntime, "preload_dlls"):  # since ONNX Runtime 1.21
            onnxruntime.preload_dlls()

    def check_start(self, session: Any) -> None:
        self._in_use = list(session.get_providers())
        missing = [name for name in self.names if name not in self._in_use]
        devices = os.environ.get("CUDA_VISIBLE_DEVICES")
        hides_gpus = devices in ("", "-1")
        has_no_gpu = hides_gpus or (devices is None and not any(map(os.path.exists, _DRIVER_FILES)))
        if self._is_default and has_no_gpu:
            return
        if missing:
            fix = "the messages of ONNX Runtime in the log have the cause"
            if hides_gpus:
                fix = "the stage has no GPU, so set `gpus`"
            elif _CUDA in missing:
                fix += f". Check the driver, and {_INSTALL}"
            self._warn(f"{' and '.join(missing)} could not start: {fix}")
        elif self._is_default and devices and _CUDA not in self.names:
            self._warn(f"this build of ONNX Runtime cannot use the GPU of the stage: {_INSTALL}")

    def check_call(self, session: Any) -> None:
        """Hot path. Warns once for each change."""
        if session.get_providers() == self._in_use:
            return
        before = self._in_use
        self._in_use = list(session.get_providers())
        self._warn(f"{before[0]} has failed in a call: restart the replica to use it again")

    def _warn(self, cause: str) -> None:
        place = "the CPU" if self._in_use[0] == _CPU else self._in_use[0]
        _status.warn(self._label, f"runs its model on {place}, because {cause}")


def _find_libraries(search_path: Sequence[str]) -> list[Path]:
    """Returns the CUDA libraries of NVIDIA's wheels. As for imports, the first one with a name hides the others."""
    found: dict[str, Path] = {}
    for library in _LIBRARIES:
        for directory in search_path:
            for file in sorted(Path(directory).glob(f"nvidia/*/lib/lib{library}.so.*")):
                found.setdefault(file.name, file)
    return list(found.values())
