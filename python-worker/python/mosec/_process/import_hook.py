"""Calls a function when user code first imports a package."""

import sys
from collections.abc import Callable, Collection


def before_import(names: Collection[str], callback: Callable[[], None]) -> None:
    """Calls `callback` once, before one of these packages is loaded, or now if one has been loaded."""
    if any(name in sys.modules for name in names):
        callback()
    else:
        sys.meta_path.insert(0, _Observer(names, callback))


class _Observer:
    """A finder that finds nothing. It stays in `sys.meta_path`, because imports skip a finder if that list shrinks."""

    def __init__(self, names: Collection[str], callback: Callable[[], None]) -> None:
        self._names = names
        self._callback = callback

    def find_spec(self, name: str, path: object = None, target: object = None) -> None:
        if name in self._names:
            self._names = ()
            self._callback()
