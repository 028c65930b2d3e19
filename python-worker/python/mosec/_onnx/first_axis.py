"""Finds operators that work along the axis of rows, even if their result matters only for rare values. Pure.

It follows this axis only through operators that certainly leave it first. The trial finds most other cases.
"""

from collections.abc import Iterable

from mosec._onnx.graph import Graph, Node

# If any input has rows, so has the result.
_ELEMENTWISE = frozenset(
    """Abs Add And Cast Ceil Clip Concat Div Elu Equal Erf Exp Floor Gelu Greater GreaterOrEqual Identity IsInf IsNaN
    LeakyRelu Less LessOrEqual Log Max Mean Min Mul Neg Not Or Pow Reciprocal Relu Round Sigmoid Sign Softplus Sqrt Sub
    Sum Tanh Where Xor""".split()  # noqa: SIM905 - a list would take 41 lines
)
# The same for the first input.
_OF_FIRST_INPUT = frozenset(
    """AveragePool BatchNormalization Conv DequantizeLinear Dropout GlobalAveragePool GlobalMaxPool Imputer
    LayerNormalization MaxPool QuantizeLinear Scaler""".split()  # noqa: SIM905 - as above
)
# The operators besides reductions that combine the values along an axis, and the default for this axis.
_ALONG_AXIS = {
    "ArgMax": 0,
    "ArgMin": 0,
    "CumSum": None,
    "Hardmax": None,
    "LogSoftmax": None,
    "LpNormalization": None,
    "Softmax": None,
    "TopK": None,
}


def find_dependence(graph: Graph, inputs: Iterable[str]) -> str | None:
    """Returns the reason why rows affect each other. `inputs`: the names of the tensors that clients send."""
    with_rows = set(inputs)
    constants = dict(graph.constants)
    for node in graph.nodes:
        first_has_rows = not with_rows.isdisjoint(node.inputs[:1])
        if node.operator == "Constant":
            constants[node.outputs[0]] = [value for values in node.integers.values() for value in values]
        elif node.operator in _ELEMENTWISE and not with_rows.isdisjoint(node.inputs):
            is_joined = node.operator == "Concat" and node.integers.get("axis") == [0]
            with_rows.update(() if is_joined else node.outputs)
        elif node.operator in _OF_FIRST_INPUT and first_has_rows:
            with_rows.update(node.outputs[:1])
        elif (node.operator in _ALONG_AXIS or node.operator.startswith("Reduce")) and first_has_rows:
            axes = _axes_of(node, constants)
            if 0 in axes:
                return f"the operator {node.operator} combines the values of all rows"
            with_rows.update(node.outputs if axes else ())
    return None


def _axes_of(node: Node, constants: dict[str, list[int]]) -> list[int]:
    """Returns no axes if they are unknown."""
    if node.operator == "CumSum" or (node.operator.startswith("Reduce") and len(node.inputs) > 1):
        return constants.get(node.inputs[1], [])
    default = _ALONG_AXIS.get(node.operator)
    return node.integers.get("axes") or node.integers.get("axis") or ([] if default is None else [default])
