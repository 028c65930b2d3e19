"""Names of earlier releases. They keep working, but the documentation does not show them."""

import importlib
import sys
from collections.abc import Collection
from importlib.machinery import ModuleSpec
from types import ModuleType
from typing import Any

#: Old and current names in `mosec.errors`.
ERRORS = {"describe": "to_response"}
# Modules that were directly in `mosec`, by their current package.
_MOVED = {
    "_batching": ("forward",),
    "_engines": ("engine", "engine_process"),
    "_independent": ("concurrent", "connection", "independent", "steps", "time_limit"),
    "_modes": ("debug", "dry_run", "reload"),
    "_options": ("http_flags", "keys"),
    "_requests": ("annotations", "forms", "typed"),
    "_responses": ("failure",),
    "_results": ("models",),
    "_service": ("daemons", "openapi"),
    "_user_code": ("class_check", "placeholders", "source"),
}
#: Old and current names of modules.
MODULES = {f"mosec.{name}": f"mosec.{package}.{name}" for package, names in _MOVED.items() for name in names}


class ModuleFinder:
    """Imports a module under its old name. Both names refer to the same object."""

    def find_spec(self, name: str, _path: Any = None, _target: Any = None) -> ModuleSpec | None:
        return ModuleSpec(name, self) if name in MODULES else None  # type: ignore[arg-type]

    def create_module(self, _spec: ModuleSpec) -> None:
        return None

    def exec_module(self, module: ModuleType) -> None:
        sys.modules[module.__name__] = importlib.import_module(MODULES[module.__name__])


def module_attribute(name: str) -> ModuleType:
    """`__getattr__` of the package, for code that uses an old module after only `import mosec`."""
    if f"mosec.{name}" not in MODULES:
        raise AttributeError(f"module 'mosec' has no attribute {name!r}")
    return importlib.import_module(f"mosec.{name}")


def context_arguments(
    state: Any, header_names: Collection[str], *, watch: Any = None, names: Collection[str] = ()
) -> tuple[Any, Collection[str]]:
    """Returns the arguments of `Context`, of which some have their old names."""
    return state or watch, header_names or names
