"""Checks that requests can call the methods of a worker, so that a broken revision does not replace a working one.

Only certain failures are errors. A decorator may supply arguments, and `__init__` may replace a method.
"""

import ast
import inspect
import textwrap
from abc import ABCMeta
from collections.abc import Callable
from types import FunctionType, MethodType
from typing import Any, get_origin

from mosec import _reflection
from mosec._hints import classes, settings
from mosec._requests import annotations
from mosec._results import models
from mosec.worker import StepWorker, Worker, has_tensors, sends_parts, splits

# The arguments that each method gets by position.
_ARGUMENTS = {
    "forward": ("data",),
    "start": ("data",),
    "step": ("states",),
    "split_request": ("request",),
    "join_results": ("request", "results"),
}


def check_class(worker: type[Worker]) -> list[str]:
    """Raises `TypeError` if every request would fail. Returns warnings if that depends on code that has not run."""
    warnings = unused_hooks(worker) + unused_settings(worker)
    for name in _method_names(worker):
        method = getattr(worker, name)
        if type(inspect.getattr_static(worker, name, None)) is FunctionType:
            method = MethodType(method, worker)
        elif not isinstance(inspect.getattr_static(worker, name, None), staticmethod | classmethod):
            continue  # only an instance shows the result of other descriptors
        if (problem := _certain_problem(worker, name, method)) and not _may_replace(worker, name):
            raise TypeError(problem)
        if problem := problem or _problem(worker, name, method, follow_wrapped=True):
            warnings.append(f"unless a decorator or `__init__` changes it, {problem}")
    return warnings


def unused_hooks(worker: type[Worker]) -> list[str]:
    """Returns a warning for each method that only another server would call, unless the class uses it."""
    hooks = classes.hooks(worker)
    nodes = _syntax_nodes(worker) if hooks else []
    used = {node.attr for node in nodes if isinstance(node, ast.Attribute)}
    used |= {node.id for node in nodes if isinstance(node, ast.Name)}
    unused = [name for name in hooks if nodes and name not in used]
    return [f"the server does not call {worker.__qualname__}.{name}: {hooks[name]}" for name in unused]


def unused_settings(worker: type[Worker]) -> list[str]:
    """Returns a warning for each setting on a class that has no effect, unless other code may read it from `self`."""
    return [
        f"{worker.__qualname__}.{name} has no effect: {remedy}"
        for name, remedy in settings.unused(worker).items()
        if not _may_replace(worker, name)
    ]


def check_instance(worker: Worker) -> None:
    """Raises `TypeError` if every request would fail."""
    for name in _method_names(type(worker)):
        if problem := _certain_problem(type(worker), name, getattr(worker, name)):
            raise TypeError(problem)


def check_protocol(worker: type[Worker], route: dict[str, Any]) -> None:
    """Raises `TypeError` if the first stage of a route does not speak its protocol. `route`: a `RouteSpec`."""
    start, has_protocol = f"route {route['path']!r}: {worker.__qualname__}", route.get("protocol") == "open_inference"
    if has_protocol and not has_tensors(worker):
        raise TypeError(f"{start} cannot serve the protocol open_inference: add TensorMixin to its base classes")
    if has_tensors(worker) and not has_protocol:
        raise TypeError(f"{start} has TensorMixin: set the route to /v2/models/NAME and `protocol` to open_inference")


def batch_warning(worker: type[Worker], batching: bool) -> str | None:
    """Returns a warning if the annotations of `forward` contradict the batch size of a stage."""
    if sends_parts(worker) or splits(worker) or has_tensors(worker):
        return None
    start = f"{worker.__qualname__}.forward is annotated with"
    try:
        data = annotations.request_type(worker, batching=False)
        kind = get_origin(data) or data
        if batching and isinstance(kind, type) and (kind in (str, bytes, int, float, dict) or models.is_model(kind)):
            return f"{start} one request, but gets a list: annotate it with `list[...]`, or remove `max_batch_size`"
        result = annotations.result_type(worker, batching=False)
    except Exception:  # the name exists only for type checkers
        return None
    if not batching and kind is list and (get_origin(result) or result) is list:
        return f"{start} lists, but gets one request at a time: set `max_batch_size`, unless each request is a list"
    return None


def takes_context(method: Callable[..., Any]) -> bool:
    """Returns whether the method has a parameter `ctx` that can be passed by name."""
    try:
        parameter = _reflection.signature(method).parameters.get("ctx")
    except (TypeError, ValueError):  # a native callable without a signature
        return False
    keyword_kinds = (inspect.Parameter.POSITIONAL_OR_KEYWORD, inspect.Parameter.KEYWORD_ONLY)
    return parameter is not None and parameter.kind in keyword_kinds


def _method_names(worker: type[Worker]) -> tuple[str, ...]:
    """Returns the methods that every request needs."""
    if issubclass(worker, StepWorker):
        return ("start", "step")
    return ("forward", "split_request", "join_results") if splits(worker) else ("forward",)


def _certain_problem(worker: type[Worker], name: str, method: Any) -> str | None:
    if not callable(method) and not _may_set_later(worker, name):
        return f"{worker.__qualname__}.{name} cannot be called (its type is {type(method).__name__}): make it a method"
    function = method.__func__ if type(method) is MethodType else method
    # Other callables may accept arguments that their signature does not show.
    is_plain = type(function) is FunctionType and not hasattr(function, "__signature__")
    return _problem(worker, name, method, follow_wrapped=False) if is_plain else None


def _problem(worker: type[Worker], name: str, method: Any, follow_wrapped: bool) -> str | None:
    """Returns why a bound method does not accept its arguments, or `None` if it does."""
    function, bound = (method.__func__, ["self"]) if type(method) is MethodType else (method, [])
    arguments = [*bound, *_ARGUMENTS[name]]
    gets_request = name in ("forward", "start")
    try:
        signature = _reflection.signature(function, follow_wrapped=follow_wrapped)
    except (TypeError, ValueError):
        return None
    try:
        signature.bind(*arguments, **({"ctx": None} if gets_request and takes_context(method) else {}))
    except TypeError as error:
        fix = f"define it as `{name}({', '.join(arguments)})`"
        fields = ", and read the fields of a request from `data`" if gets_request else ""
        return f"{worker.__qualname__}.{name} cannot be called ({error}): {fix}{fields}"
    return None


def _syntax_nodes(worker: type[Worker]) -> list[ast.AST]:
    """Returns the code of a class and of the user's base classes, or nothing if some of it is unavailable."""
    own = [base for base in worker.__mro__ if base.__module__.partition(".")[0] not in ("mosec", "abc", "builtins")]
    try:
        return [node for base in own for node in ast.walk(ast.parse(textwrap.dedent(inspect.getsource(base))))]
    except (OSError, TypeError, SyntaxError):
        return []


def _may_set_later(worker: type[Worker], name: str) -> bool:
    """Returns whether a value may only stand in for a method, for example until a thread has loaded the model."""
    uses = [node.ctx for node in _syntax_nodes(worker) if isinstance(node, ast.Attribute) and node.attr == name]
    # One assignment has hidden the method of the class, if that has one.
    return sum(isinstance(use, ast.Store) for use in uses) != int(callable(getattr(worker, name)))


def _may_replace(worker: type[Worker], name: str) -> bool:
    """Returns whether an instance may have another method than its class: the code sets it, or passes on `self`."""
    if not (nodes := _syntax_nodes(worker)):
        return True
    owners = {node.value for node in nodes if isinstance(node, ast.Attribute) and node.attr != "__dict__"}
    return type(worker) is not ABCMeta or any(
        (isinstance(node, ast.Attribute) and node.attr in (name, "__class__") and isinstance(node.ctx, ast.Store))
        or (isinstance(node, ast.Name) and node.id == "self" and node not in owners)
        or (isinstance(node, ast.FunctionDef) and node.name in ("__new__", "__getattribute__"))
        or (isinstance(node, ast.ClassDef) and node.decorator_list)
        for node in nodes
    )
