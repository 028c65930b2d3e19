"""Workers that serve a model file without code. A manifest names one as `worker: mosec.workers:Onnx`."""

import os
import re
from collections.abc import Sequence
from pathlib import Path
from typing import Any

from mosec._process import threads
from mosec.errors import ClientError
from mosec.mixin.optional import require
from mosec.mixin.tensor_worker import TensorMixin
from mosec.worker import Worker

__all__ = ["Onnx"]

_TYPES = {"bool": "BOOL", "float16": "FP16", "float": "FP32", "double": "FP64", "string": "BYTES"}
_TYPES |= {f"{kind}{bits}": f"{kind.upper()}{bits}" for kind in ("int", "uint") for bits in (8, 16, 32, 64)}
# ONNX Runtime has no type of error for shapes that an operator rejects, such as those of a text that is too long.
_BAD_INPUT = re.compile(r"INVALID_ARGUMENT| broadcast |cannot be reshaped|(dimension|shape) mismatch", re.IGNORECASE)


class Onnx(TensorMixin, Worker):
    """Runs an ONNX file, from which it reads its inputs and outputs. Needs `onnxruntime` or `onnxruntime-gpu`."""

    def __init__(self, file: str | None = None, providers: Sequence[str] | None = None) -> None:
        """`file`: a path in the stage's `model_files`, or any path if it has none. The default is their only `.onnx`
        file. `providers`: the execution providers of ONNX Runtime. The default is CUDA if available, and the CPU.
        """
        require("onnxruntime", "Onnx", "onnxruntime")
        import onnxruntime

        available = onnxruntime.get_available_providers()
        if providers and not all(name in available for name in providers):  # it would fall back to the CPU
            raise ValueError(f"expected a list with some of {available} as `providers`, found {providers!r}")
        usual = [name for name in ("CUDAExecutionProvider", "CPUExecutionProvider") if name in available]
        options = onnxruntime.SessionOptions()
        # ONNX Runtime ignores this variable. With zero, it uses all cores of the host.
        options.intra_op_num_threads = int(os.environ.get(threads.VARIABLE, "").partition(",")[0] or 0)
        # Idle threads would take the processors from the gateway and from other stages.
        options.add_session_config_entry("session.force_spinning_stop", "1")
        try:
            self._session = onnxruntime.InferenceSession(_find_file(file), options, providers or usual)
        except Exception as error:
            if "external data" not in str(error).lower():
                raise
            fix = "list the model's whole directory in `model_files`"
            raise FileNotFoundError(f"the weights are in a separate file: {fix} ({error})") from None
        self.inputs = self.inputs or dict(map(_declare, self._session.get_inputs()))
        if not self.outputs:
            # Exporters often guess the lengths of these axes, and ONNX Runtime does not enforce them either.
            self.outputs = self._mosec_inferred_outputs = dict(map(_declare, self._session.get_outputs()))
        self._names = [output.name for output in self._session.get_outputs()]
        self.zero_copy = self.zero_copy or type(self).forward is Onnx.forward

    def forward(self, data: Any) -> Any:
        """Takes all inputs of the file, and returns all its outputs. A subclass can add steps around it."""
        inputs = {name: _to_texts(name, array) if array.dtype.hasobject else array for name, array in data.items()}
        try:
            return dict(zip(self._names, self._session.run(self._names, inputs), strict=True))
        except Exception as error:
            if not _BAD_INPUT.search(str(error)):
                raise
            shapes = {name: list(array.shape) for name, array in data.items()}
            raise ClientError(f"the model rejects the inputs with the shapes {shapes}: {error}") from None


def _find_file(file: str | None) -> str:
    directory = os.environ.get("MOSEC_MODEL_DIR", "")
    if file and os.path.isfile(path := os.path.join(directory, file)):
        return path
    if not directory:
        raise FileNotFoundError(f"there is no {file or 'ONNX file'}: list the model in the stage's `model_files`")
    found = sorted(str(each.relative_to(directory)) for each in Path(directory).rglob("*.onnx"))
    if file or len(found) != 1:
        raise FileNotFoundError(f"expected {file or 'one ONNX file'} in `model_files`, found {found}: set `args.file`")
    return os.path.join(directory, found[0])


def _declare(node: Any) -> tuple[str, tuple[str, list[int]]]:
    if (datatype := _TYPES.get(node.type.removeprefix("tensor(").removesuffix(")"))) is None:
        fix = "export the model with plain tensors, in skl2onnx with the option zipmap=False"
        raise TypeError(f"{node.name!r} has the type {node.type}, which the protocol lacks: {fix}")
    return node.name, (datatype, [size if isinstance(size, int) else -1 for size in node.shape])


def _to_texts(name: str, array: Any) -> Any:
    """ONNX Runtime would read `bytes` as their `repr`."""
    texts = array.flatten()
    try:
        texts[:] = [text.decode() for text in texts]
    except UnicodeDecodeError as error:
        raise ClientError(f"expected UTF-8 for input {name!r}: {error.reason}") from None
    return texts.reshape(array.shape)
