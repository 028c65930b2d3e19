"""Recognizes the errors that a smaller batch may avoid, without importing the libraries that raise them."""

import re

# Python and NumPy, PyTorch and CuPy, TensorFlow.
_CLASSES = {"MemoryError", "OutOfMemoryError", "ResourceExhaustedError"}
_TEXTS = re.compile(
    r"out of memory"  # CUDA, HIP, MPS and JAX
    r"|DefaultCPUAllocator: (can't allocate|not enough) memory"  # PyTorch on the CPU
    r"|Failed to allocate memory"  # ONNX Runtime
    r"|std::bad_alloc"
    r"|CU(BLAS|DNN|SPARSE|SOLVER)_STATUS_\w*ALLOC(ATION)?_FAILED",
    re.IGNORECASE,
)
# Errors of other classes may quote the text of a request.
_NATIVE_PACKAGES = {"onnxruntime", "jax", "jaxlib", "cupy", "cupy_backends"}
# Limits the search, because a chain of causes can be a cycle.
_MAX_CAUSES = 8


def is_out_of_memory(error: BaseException | None) -> bool:
    """Returns whether an error, or one that it was raised from, reports a lack of memory."""
    for _ in range(_MAX_CAUSES):
        if error is None:
            break
        if any(kind.__name__ in _CLASSES for kind in type(error).__mro__):
            return True
        is_native = isinstance(error, RuntimeError) or type(error).__module__.partition(".")[0] in _NATIVE_PACKAGES
        if is_native and any(isinstance(text, str) and _TEXTS.search(text) for text in error.args):
            return True
        error = error.__cause__
    return False
