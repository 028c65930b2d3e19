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
from mosec.worker import Worker, worker_label

__all__ = ["Onnx"]

_TYPES = {"bool": "BOOL", "float16": "FP16", "float": "FP32", "double": "FP64", "string": "BYTES"}
_TYPES |= {f"{kind}{bits}": f"{kind.upper()}{bits}" for kind in ("int", "uint") for bits in (8, 16, 32, 64)}
# ONNX Runtime has no type of error for shapes that an operator rejects, such as those of a text that is too long.
_BAD_INPUT = re.compile(
    r"INVALID_ARGUMENT| broadcast |cannot be reshaped|(dimension|shape) mismatch|unknown category", re.IGNORECASE
)


class Onnx(TensorMixin, Worker):
    """Runs an ONNX file, from which it reads its inputs and outputs. Needs `onnxruntime` or `onnxruntime-gpu`."""

    def __init__(
        self, file: str | None = None, providers: Sequence[str] | None = None, check_rows: bool | None = None
    ) -> None:
        """`file`: a path in the stage's `model_files`, or any path if it has none. The default is their only `.onnx`
        file. `providers`: the execution providers of ONNX Runtime. The default is CUDA if available, and the CPU.
        `check_rows`: if false, requests share calls even if their rows affect each other. If true, the `forward` of a
        subclass also gets some rows again.
        """
        require("onnxruntime", "Onnx", "onnxruntime")
        import onnxruntime

        from mosec._onnx.providers import Providers

        if not isinstance(check_rows, bool | None):
            raise TypeError(f"expected true or false as `check_rows`, found {check_rows!r}")
        if check_rows is None and _sets_check_rows(self):
            check_rows = self.check_rows
        if isinstance(self.check_rows, bool):
            self.check_rows = check_rows is not False
        self._mosec_is_pure = type(self).forward is Onnx.forward
        # The `forward` of a subclass may have side effects.
        self._mosec_repeats_rows = self._mosec_is_pure or check_rows is True
        self._mosec_providers = Providers(providers, worker_label(self))
        self._mosec_providers.load_libraries()
        options = onnxruntime.SessionOptions()
        # ONNX Runtime ignores this variable. With zero, it uses all cores of the host.
        options.intra_op_num_threads = int(os.environ.get(threads.VARIABLE, "").partition(",")[0] or 0)
        # Idle threads would take the processors from the gateway and from other stages.
        options.add_session_config_entry("session.force_spinning_stop", "1")
        path = _find_file(file)
        try:
            self._session = onnxruntime.InferenceSession(path, options, self._mosec_providers.names)
        except Exception as error:
            if "external data" not in str(error).lower():
                raise
            fix = "list the model's whole directory in `model_files`"
            raise FileNotFoundError(f"the weights are in a separate file: {fix} ({error})") from None
        self._mosec_providers.check_start(self._session)
        # A subclass with its own inputs may arrange its rows in any way. So may one that asks for the other check.
        passes_rows = self._mosec_is_pure or not (self.inputs or self._mosec_repeats_rows)
        first_axes = {tuple(node.shape[:1]) for node in self._session.get_inputs()}
        self._mosec_needs_equal_rows = not passes_rows or (len(first_axes) == 1 and first_axes != {(None,)})
        self.inputs = self.inputs or dict(map(_declare, self._session.get_inputs()))
        if not self.outputs:
            # Exporters often guess these shapes, and ONNX Runtime does not enforce them either.
            self.outputs = self._mosec_inferred_outputs = dict(map(_declare, self._session.get_outputs()))
        self._names = [output.name for output in self._session.get_outputs()]
        self.zero_copy = self.zero_copy or self._mosec_is_pure
        if self.check_rows is True and self.max_batch_size > 1:
            self._mosec_dependence = self._mosec_find_dependence(path, passes_rows)
            self._mosec_providers.check_call(self._session)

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
        finally:
            self._mosec_providers.check_call(self._session)

    def _mosec_find_dependence(self, path: str, passes_rows: bool) -> str | None:
        """Returns the reason why rows of the file could affect each other (ADR 98).

        `passes_rows`: whether the first axis of requests is also that of the file.
        """
        from mosec._onnx import first_axis, graph, operators, trial
        from mosec._tensors.signature import Tensor

        model = graph.read_model(path)
        if model is None:  # with unknown operators, made-up values could decide how much memory the trial takes
            return None
        axes = {node.name: node.shape for node in self._session.get_inputs()}
        if passes_rows and (reason := first_axis.find_dependence(model.graph, axes)):
            return reason
        if reason := operators.find_dependence(model, axes):
            self._mosec_may_cut = operators.only_share_scales(model, axes)
            return reason
        outputs = [name for name in self.outputs if name in self._names]
        if not passes_rows or not outputs:
            return None
        inputs = [Tensor("input", name, datatype, list(shape)) for name, (datatype, shape) in self.inputs.items()]
        rows = trial.Trial(self._session, inputs, outputs)
        if reason := rows.find_dependence():
            return f"{reason} (the inputs have the axes {axes})"
        # An exporter that has traced `squeeze()` with one row declares too few axes.
        inferred = getattr(self, "_mosec_inferred_outputs", {})
        for name, (datatype, shape) in inferred.items():
            if (rank := rows.ranks.get(name, len(shape))) != len(shape):
                inferred[name] = datatype, [-1] * rank
        return None


def _sets_check_rows(worker: Onnx) -> bool:
    """Returns whether a subclass has chosen a value. Older classes may use the name for something else."""
    owners = [worker, *(owner for owner in type(worker).__mro__ if owner is not TensorMixin)]
    return any("check_rows" in vars(owner) for owner in owners) and isinstance(worker.check_rows, bool)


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
