"""Observes how user code configures libraries, without importing them."""

import functools
import sys
from collections.abc import Callable
from importlib.machinery import ModuleSpec, SourceFileLoader
from types import ModuleType
from typing import Any


def after_import(name: str, callback: Callable[[ModuleType], None]) -> None:
    """Calls `callback` when a module has been loaded from its source file, or now if it is loaded."""
    if module := sys.modules.get(name):
        callback(module)
    else:
        sys.meta_path.insert(0, _Finder(name, callback))


def before_call(module: ModuleType, name: str, callback: Callable[..., None]) -> None:
    """Also passes the arguments of a function to `callback`. This lasts, because Numba knows functions by identity."""
    function = getattr(module, name)

    @functools.wraps(function)
    def wrapper(*values: Any, **named: Any) -> Any:
        callback(*values, *named.values())
        return function(*values, **named)

    wrapper.__module__, wrapper.__qualname__ = module.__name__, name  # for pickle
    setattr(module, name, wrapper)


class _Finder:
    def __init__(self, name: str, callback: Callable[[ModuleType], None]) -> None:
        self._name = name
        self._callback = callback
        # Other finders may also ask all the rest.
        self._is_searching = False

    def find_spec(self, name: str, path: Any = None, target: ModuleType | None = None) -> ModuleSpec | None:
        if name != self._name or self._is_searching:
            return None
        self._is_searching = True
        try:
            specs = (finder.find_spec(name, path, target) for finder in sys.meta_path if hasattr(finder, "find_spec"))
            spec = next(filter(None, specs), None)
        finally:
            self._is_searching = False
        if spec and isinstance(spec.loader, SourceFileLoader):
            vars(spec.loader)["exec_module"] = functools.partial(self._execute, spec.loader.exec_module)
        return spec

    def _execute(self, execute: Callable[[ModuleType], None], module: ModuleType) -> None:
        execute(module)
        self._callback(module)
