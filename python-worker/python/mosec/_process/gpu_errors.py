"""Recognizes errors after which a process can no longer use its GPU, and has the process replaced (ADR 34)."""

import os
import re
import signal
import sys
import time
from collections.abc import Iterable, Iterator
from typing import Any, NoReturn

from mosec._native import Channel
from mosec.errors import CallError, ClientError, HTTPError, ValidationError

# Errors for which `driver_types.h` of CUDA demands a new process, and uncorrectable hardware errors (214 and 220).
# Each has its number, its names in the runtime and in the driver, and its text. HIP uses the same texts.
_FATAL_ERRORS = (
    (214, "ECCUncorrectable", "ECC_UNCORRECTABLE", "uncorrectable ECC error"),
    (220, "NvlinkUncorrectable", "NVLINK_UNCORRECTABLE", "uncorrectable NVLink error"),
    (226, "Contained", "CONTAINED", "Invalid access of peer GPU memory"),
    (700, "IllegalAddress", "ILLEGAL_ADDRESS", "illegal memory access"),
    (702, "LaunchTimeout", "LAUNCH_TIMEOUT", "launch timed out"),
    (710, "Assert", "ASSERT", "device-side assert triggered"),
    (714, "HardwareStackError", "HARDWARE_STACK_ERROR", "hardware stack error"),
    (715, "IllegalInstruction", "ILLEGAL_INSTRUCTION", "illegal instruction"),
    (716, "MisalignedAddress", "MISALIGNED_ADDRESS", "misaligned address"),
    (717, "InvalidAddressSpace", "INVALID_ADDRESS_SPACE", "operation not supported on global/shared address space"),
    (718, "InvalidPc", "INVALID_PC", "invalid program counter"),
    (719, "LaunchFailure", "LAUNCH_FAILED", "unspecified launch failure"),
    (721, "TensorMemoryLeak", "TENSOR_MEMORY_LEAK", "tensor memory not completely freed"),
    (810, "MpsClientTerminated", "MPS_CLIENT_TERMINATED", "MPS client has been terminated"),
    (911, "ExternalDevice", "EXTERNAL_DEVICE", "in external entity outside of CUDA"),
)
# The following patterns are compiled for the first error, so that they do not delay the start of a worker.
_FATAL = "|".join(
    rf"(?:CUDA|Cuda) (?:failure|error):? ?\(?{number}\b|(?:cuda|hip)Error{runtime}\b|CUDA_ERROR_{driver}\b|{text}"
    for number, runtime, driver, text in _FATAL_ERRORS
)
# Errors of cuBLAS, cuDNN and NCCL that usually follow a fatal error of an earlier kernel, but also have other causes.
_FOLLOW_UP = r"_STATUS_(?:EXECUTION_FAILED|MAPPING_ERROR)|unhandled cuda error"
# Packages whose exception classes are trusted, and the starts of their texts in built-in exceptions.
_PACKAGES = (
    "torch",
    "triton",
    "onnxruntime",
    "cupy",
    "cupy_backends",
    "jax",
    "jaxlib",
    "tensorflow",
    "pycuda",
    "numba",
)
_LIBRARY_TEXT = (
    r"(?i)\W*(?:cuda|hip\b|hipError|cublas|cudnn|nccl|triton error|ONNXRuntimeError|INTERNAL: |UNKNOWN: "
    r"|.{0,80}(?:failed|error)[^:\n]{0,40}: cudaError|The following operation failed in|Caught \w+ in replica)"
)
# Exceptions about the data of a request. Their text often contains it, and must not let clients restart workers.
_ABOUT_DATA = (ValueError, LookupError, TypeError, AttributeError, OSError, ClientError, ValidationError)
_MAX_REASON_CHARS = 300
# Time for the node agent to kill this process. An agent that is stopping the worker does not read the request.
_KILL_SECONDS = 3.0


def find_fatal(error: BaseException) -> str | None:
    """Returns the reason if the process must be replaced after this error. Also checks the errors that it wraps."""
    texts = [text for cause in _causes(error) if (text := _library_text(cause))]
    if reason := _find_line(_FATAL, texts):
        return reason
    probed = _probe_pytorch()
    return _find_line(_FOLLOW_UP, texts) if probed is None else _find_line(_FATAL, probed)


def replace_process(channel: Channel, reason: str, started_ids: Iterable[int]) -> NoReturn:
    """Has this process replaced. Call it in the main thread, after the responses of the failed requests were sent.

    `started_ids`: requests for which user code has run. The others do not lose one of their attempts.
    """
    signal.signal(signal.SIGALRM, signal.SIG_IGN)  # a timeout would return to user code
    try:
        channel.report_broken(f"the process can no longer use its GPU: {reason}", list(started_ids))
        time.sleep(_KILL_SECONDS)
    finally:
        # An exit code would count as a crash, for which the agent suspects the waiting requests.
        os.kill(os.getpid(), signal.SIGKILL)
    raise AssertionError("the process has survived SIGKILL")


def _causes(error: BaseException) -> Iterator[BaseException]:
    """Yields an error and all that it wraps, also after `raise ... from None`."""
    seen, pending = set(), [error]
    while pending:
        current = pending.pop()
        if id(current) not in seen:
            seen.add(id(current))
            yield current
            members = current.exceptions if isinstance(current, BaseExceptionGroup) else current.args
            inner = (current.__cause__, current.__context__, *members)
            pending += [value for value in inner if isinstance(value, BaseException)]


def _library_text(error: BaseException) -> str | None:
    """Returns the text of an error, if a library for GPUs may have written it."""
    try:
        text = str(error.detail if isinstance(error, HTTPError) else error)
        if type(error).__module__.partition(".")[0] in _PACKAGES:
            return text
        # Errors with a `response` come from HTTP clients. Like a `CallError`, they describe another process.
        if isinstance(error, (*_ABOUT_DATA, CallError)) or hasattr(error, "response"):
            return None
        is_client_error = isinstance(error, HTTPError) and error.status < 500
        return text if not is_client_error and re.match(_LIBRARY_TEXT, text) else None
    except Exception:  # the user's error has an invalid `__str__` or attribute
        return None


def _find_line(pattern: str, texts: list[str]) -> str | None:
    lines = (line for text in texts for line in text.splitlines() if re.search(pattern, line))
    return next((line.strip()[-_MAX_REASON_CHARS:] for line in lines), None)


def _probe_pytorch() -> list[str] | None:
    """Returns the current errors of the GPUs that PyTorch uses, or `None` if it uses none. Does not wait."""
    cuda: Any = sys.modules.get("torch.cuda")
    try:
        if cuda is None or not cuda.is_initialized():
            return None
        # A call for an unused GPU would allocate a context on it.
        devices = [device for device in range(cuda.device_count()) if cuda.memory_reserved(device)]
        for device in devices:
            cuda.default_stream(device).query()
    except Exception as error:
        return [str(error)]
    return [] if devices else None
