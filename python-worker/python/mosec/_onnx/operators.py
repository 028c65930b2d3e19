"""Finds operators through which rows affect each other only for some values, so that a trial can miss them. Pure."""

from collections.abc import Callable, Iterable

from mosec._onnx.graph import Graph, Model, Node

# The positions of the inputs whose values decide the shape of a result, or which operators run.
_DECIDING_INPUTS = {
    "Compress": (1,),
    "ConstantOfShape": (0,),
    "Expand": (1,),
    "If": (0,),
    "Loop": (0, 1),
    "NonMaxSuppression": (0, 1),
    "NonZero": (0,),
    "OneHot": (1,),
    "Pad": (1,),
    "Range": (0, 1, 2),
    "Reshape": (1,),
    "Resize": (2, 3),
    "Slice": (1, 2, 4),
    "Split": (1,),
    "SplitToSequence": (1,),
    "Tile": (1,),
    "TopK": (1,),
    "Unique": (0,),
    "Upsample": (1,),
}
# The number of inputs whose values an operator reads, if it needs only the shape or type of the others.
_READ_INPUTS = {"Shape": 0, "Size": 0, "SequenceLength": 0, "EyeLike": 0, "CastLike": 1}

_ProblemFinder = Callable[[Node, list[bool]], str | None]


def find_dependence(model: Model, inputs: Iterable[str]) -> str | None:
    """Returns the reason why rows may affect each other. `inputs`: the names of the tensors that clients send."""
    return _follow(model, model.graph, set(inputs), _find_problem)


def only_share_scales(model: Model, inputs: Iterable[str]) -> bool:
    """Returns whether dynamic quantization is the only reason. Slices of a request then differ only by its rounding."""

    def find_other_problem(node: Node, reads_data: list[bool]) -> str | None:
        is_scale = node.operator in ("DynamicQuantizeLinear", "DynamicQuantizeMatMul")
        return None if is_scale else _find_problem(node, reads_data)

    return _follow(model, model.graph, set(inputs), find_other_problem) is None


def _follow(model: Model, graph: Graph, data: set[str], find_problem: _ProblemFinder) -> str | None:
    """Adds to `data` each tensor that depends on the values in it, until an operator has a problem."""
    for node in graph.nodes:
        reads_data = [name in data for name in node.inputs[: _READ_INPUTS.get(node.operator)]]
        if problem := find_problem(node, reads_data):
            return f"the operator {node.operator} {problem}"
        gives_data = any(reads_data)
        if function := model.functions.get((node.domain, node.operator)):
            arguments = {name for name, is_data in zip(function.inputs, reads_data, strict=False) if is_data}
            if reason := _follow(model, function, arguments, find_problem):
                return reason
        for body in node.bodies:
            # A body also sees the tensors around it. Its inputs correspond to the last ones of the node.
            pairs = zip(reversed(body.inputs), reversed(reads_data), strict=False)
            data.update(name for name, is_data in pairs if is_data)
            if reason := _follow(model, body, data, find_problem):
                return reason
            if node.operator == "Loop" and body.outputs[0] in data:
                return "the operator Loop ends by the values of all rows"
            gives_data = gives_data or not data.isdisjoint(body.outputs)
        if gives_data:
            data.update(filter(None, node.outputs))
    return None


def _find_problem(node: Node, reads_data: list[bool]) -> str | None:
    """`reads_data`: for each input of the node, whether it depends on the values that clients send."""
    if not any(reads_data):
        return None
    if node.operator.startswith("DynamicQuantize"):
        return "computes one scale from the values of all rows"
    has_axes = "axes" in node.attribute_names or any(node.inputs[1:])
    if node.operator.startswith("Reduce") and not has_axes:
        return "computes one number from the values of all rows"
    deciding = _DECIDING_INPUTS.get(node.operator, ())
    if any(is_data for position, is_data in enumerate(reads_data) if position in deciding):
        return "lets the values of the rows decide a shape or a branch"
    return None
