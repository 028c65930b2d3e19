"""Reads the request and result types from the annotations of `forward`, or of the methods that get requests."""

import functools
import inspect
import operator
from collections import abc
from types import NoneType, UnionType
from typing import Any, Union, get_args, get_origin, get_type_hints

from mosec import _old_names, _reflection
from mosec._results.models import without_metadata
from mosec.response import Response
from mosec.worker import StepWorker, WebSocketWorker, Worker, splits, yields

_BATCHES = (list, abc.Sequence, abc.Collection, abc.Iterable)
_ITERATORS = (abc.Iterable, abc.Iterator, abc.Generator, abc.AsyncIterable, abc.AsyncIterator, abc.AsyncGenerator)


def request_type(worker: type[Worker], batching: bool, with_metadata: bool = False) -> Any:
    """Returns the type of one request, or `Any` if it is not annotated.

    With `batching`, `forward` gets lists, so `list[T]` yields `T`. Raises an error if the annotation cannot be
    resolved. `with_metadata`: keeps `Annotated`.
    """
    if issubclass(worker, WebSocketWorker):
        return Any
    name = "forward"
    if issubclass(worker, StepWorker):
        name, batching = "start", False
    elif splits(worker):
        name, batching = "split_request", False
    method = getattr(worker, name)
    parameters = list(_reflection.signature(method).parameters)
    if not isinstance(inspect.getattr_static(worker, name), staticmethod | classmethod):
        parameters = parameters[1:]
    return _item_type(_resolve(method, parameters[0], with_metadata), batching) if parameters else Any


def result_type(worker: type[Worker], batching: bool) -> Any:
    """Returns the type of one result or part, in the same way as `request_type`."""
    if splits(worker):
        return _without(_resolve(worker.join_results, "return"), (Response, Exception))  # type: ignore[attr-defined]
    annotation = _resolve(worker.forward, "return")
    if not yields(worker):
        return _without(_item_type(annotation, batching), (Response, Exception))
    if get_origin(annotation) not in _ITERATORS or not get_args(annotation):
        return Any
    return _without(get_args(annotation)[0], (Response, NoneType))


def _without(annotation: Any, excluded: tuple[type, ...]) -> Any:
    """Removes types and their subclasses from a union. Returns `Any` if no type is left."""
    options = get_args(annotation) if get_origin(annotation) in (Union, UnionType) else (annotation,)
    sent = [option for option in options if not (isinstance(option, type) and issubclass(option, excluded))]
    return functools.reduce(operator.or_, sent) if sent else Any


def _resolve(method: Any, name: str, with_metadata: bool = False) -> Any:
    """Returns one annotation of a method, or `Any` if it does not exist.

    If the annotations cannot be resolved together, resolves only this one. Others may name types that are imported only
    for type checkers.
    """
    try:
        return get_type_hints(method, include_extras=with_metadata).get(name, Any)
    except Exception:
        function = inspect.unwrap(method)

        def stub() -> None: ...

        hints = _reflection.unresolved_annotations(function)
        stub.__annotations__ = {key: hint for key, hint in hints.items() if key == name}
        return get_type_hints(stub, getattr(function, "__globals__", {}), include_extras=with_metadata).get(name, Any)


def _item_type(annotation: Any, batching: bool) -> Any:
    """Returns `T` for the annotation `list[T]` of a batching stage, and other annotations unchanged."""
    batch = without_metadata(annotation)
    items = get_args(batch)
    return items[0] if batching and get_origin(batch) in _BATCHES and items else annotation


_old_names.add_to(__name__)
