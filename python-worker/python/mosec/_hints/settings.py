"""Finds settings on a worker class that neither the server nor the user's code reads."""

import ast
import contextlib
import inspect
import sys
from collections.abc import Iterator

from mosec import _native

# Parameters of `append_worker` that are not keys of a stage in manifests.
_NAMES_OF_MOSEC = {"max_wait_time", "num", "route", "start_method"}
_SETTINGS_OF_ROUTES = {"jobs", "methods", "models", "protocol", "public"}


def stage_settings() -> list[str]:
    """Returns the settings of `append_worker`, except for `name`, which many classes have as a label."""
    keys = set(_native.worker_keys()) - {"name", "worker"}
    return sorted(keys | _NAMES_OF_MOSEC | _SETTINGS_OF_ROUTES)


def unused(worker: type) -> dict[str, str]:
    """Returns the attributes that have no effect, each with its remedy."""
    own = [base for base in worker.__mro__ if not _is_ours(base.__module__)]
    values = {name: value for base in reversed(own) for name, value in vars(base).items()}
    found = {
        name: f"pass `{name}=` to `append_worker`, or use the manifest"
        for name in stage_settings()
        if isinstance(values.get(name), int | float | str | list | tuple | dict) and values[name]
    }
    if hasattr(values.get("cost"), "__get__") and getattr(worker, "max_batch_cost", None) is None:
        found["cost"] = "set `max_batch_cost` on the class"
    if not found:
        return found
    modules = {"__main__", *(base.__module__ for base in own)}
    used = {name for module in modules for name in _used_names(module)}
    if "max_batch_cost" in used:  # `__init__` may set it
        used.add("cost")
    return {name: remedy for name, remedy in found.items() if name not in used}


def _is_ours(module: str) -> bool:
    return module.partition(".")[0] in ("mosec", "abc", "builtins")


def _used_names(name: str) -> Iterator[str]:
    """Yields the names by which a module of the user may refer to an attribute."""
    with contextlib.suppress(KeyError, OSError, TypeError, SyntaxError):
        if _is_ours(sys.modules[name].__package__ or ""):
            return
        for node in ast.walk(ast.parse(inspect.getsource(sys.modules[name]))):
            match node:
                case ast.Attribute(attr=used) | ast.Name(id=used, ctx=ast.Load()):
                    yield used
                case ast.Call(func=ast.Name(id="getattr" | "hasattr"), args=[_, ast.Constant(value=str(used)), *_]):
                    yield used
