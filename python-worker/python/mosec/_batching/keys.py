"""Finds the methods with `@batch_key`, and computes the keys of items (ADR 88)."""

import inspect
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any, TypeVar
from weakref import WeakValueDictionary

from mosec import _reflection
from mosec._requests.signatures import takes_context
from mosec.context import Context
from mosec.worker import Worker

_MARK = "_mosec_batch_key"
_Method = TypeVar("_Method", bound=Callable[..., Any])


def batch_key(method: _Method) -> _Method:
    """Marks the method of a worker that returns the key of an item. `forward` then gets only items with equal keys.

    The method gets one item, and its `mosec.Context` if it has a parameter named `ctx`. It returns any hashable value,
    which `forward` finds in `ctx[0].batch_key`. If it raises an error, only this request fails.
    """
    function = getattr(method, "__func__", method)
    if not callable(function):
        raise TypeError(f"@batch_key got {method!r:.100}: write it without arguments, above a method")
    setattr(function, _MARK, True)
    return method


def method_names(worker: type[Worker]) -> list[str]:
    """Returns the names of the marked methods, beginning with that of the subclass. An override needs no mark."""
    names = []
    for base in worker.__mro__:
        own = [name for name, value in vars(base).items() if _is_marked(value)]
        if len(own) > 1:
            raise TypeError(f"{base.__qualname__} has @batch_key on {' and '.join(own)}: return a tuple from one")
        names += own
    return [name for name in dict.fromkeys(names) if getattr(worker, name) is not None]


@dataclass(eq=False)
class SharedKey:
    """Stands for all equal keys, so that queues never run the `__hash__` or `__eq__` of user code."""

    value: Any


class BatchKeys:
    """Computes keys, and remembers each only while it is in use."""

    def __init__(self, worker: Worker) -> None:
        """Raises `TypeError` if the worker cannot use its marked methods."""
        self.methods = [_checked_method(worker, name) for name in method_names(type(worker))]
        self._in_use: WeakValueDictionary[tuple[Any, ...], SharedKey] = WeakValueDictionary()

    def of(self, item: Any, context: Context, layout: str = "") -> SharedKey:
        """Returns the same object for items on which all methods agree. Its value is that of the first method.

        `layout`: must be equal too, such as the shapes of tensors.
        """
        values = tuple([method(item, ctx=context) if has_ctx else method(item) for method, has_ctx in self.methods])
        values += (None, layout)
        try:
            return self._in_use.get(values) or self._in_use.setdefault(values, SharedKey(values[0]))
        except TypeError as error:
            problem = f"the method with @batch_key returned {values[0]!r:.100} ({error})"
            raise TypeError(f"{problem}: return a hashable value, such as a str or a tuple") from None


def _is_marked(value: Any) -> bool:
    function = value.__func__ if type(value) in (staticmethod, classmethod) else value
    return inspect.getattr_static(function, _MARK, False) is True


def _checked_method(worker: Worker, name: str) -> tuple[Callable[..., Any], bool]:
    """Returns a method, and whether it takes a context."""
    method, start = getattr(worker, name), f"{type(worker).__qualname__}.{name} has @batch_key"
    if worker.max_batch_size == 1:
        raise TypeError(f"{start}, but the stage has no batches: set max_batch_size above 1")
    if inspect.iscoroutinefunction(method) or inspect.isgeneratorfunction(method) or inspect.isasyncgenfunction(method):
        raise TypeError(f"{start}, and must return the key: define it without `async` and `yield`")
    has_ctx = takes_context(method)
    try:
        if inspect.isfunction(getattr(method, "__func__", method)):
            _reflection.signature(method, follow_wrapped=False).bind(None, **({"ctx": None} if has_ctx else {}))
    except TypeError as error:
        raise TypeError(f"{start}, but cannot be called ({error}): define it as `{name}(self, item, ctx)`") from None
    return method, has_ctx
