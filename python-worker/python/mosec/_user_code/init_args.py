"""Checks the `args` of a stage, which its processes pass to `__init__` of the worker class."""

import inspect
import math
from collections.abc import Collection, Mapping
from typing import Any

from mosec import _reflection
from mosec._user_code import placeholders
from mosec.worker import Worker, is_async

# Also ends the search in a list that contains itself.
_MAX_DEPTH = 64
_BY_NAME = (inspect.Parameter.POSITIONAL_OR_KEYWORD, inspect.Parameter.KEYWORD_ONLY)
_VARIADIC = (inspect.Parameter.VAR_POSITIONAL, inspect.Parameter.VAR_KEYWORD)


def to_json(args: Mapping[str, Any] | None) -> dict[str, Any]:
    """Returns a copy of the arguments in plain lists and dictionaries. Raises an error for other values than JSON's."""
    if args is None:
        return {}
    if not isinstance(args, Mapping):
        raise TypeError(f'expected a dictionary such as {{"model": "small"}} as args, found {args!r:.80}')
    return dict(_to_json(args, "args", 0))


def _to_json(value: Any, place: str, depth: int) -> Any:
    if isinstance(value, Mapping | list | tuple) and depth > _MAX_DEPTH:
        raise ValueError(f"{place:.60}: expected at most {_MAX_DEPTH} levels of lists and dictionaries, found more")
    if isinstance(value, Mapping):
        for key in value:
            if not isinstance(key, str):
                raise TypeError(f"{place}: expected strings as keys, found {key!r:.80}: JSON has no other keys")
        return {key: _to_json(item, f"{place}[{key!r}]", depth + 1) for key, item in value.items()}
    if isinstance(value, list | tuple):
        return [_to_json(item, f"{place}[{index}]", depth + 1) for index, item in enumerate(value)]
    if not (value is None or isinstance(value, str | int | float)):
        is_stage = type(value).__module__ in ("mosec.runtime", "mosec._engines.engine")
        advice = "pass stages in `calls`" if is_stage else "pass a string, and create the object in `__init__`"
        raise TypeError(f"{place}: expected a JSON value, found the {type(value).__name__} {value!r:.80}: {advice}")
    if isinstance(value, float) and not math.isfinite(value):
        raise ValueError(f"{place}: expected a finite number, found {value}: pass it as a string")
    return value


def check(worker: type[Worker], names: Collection[str]) -> None:
    """Raises `TypeError` if the class cannot be called with keyword arguments of these names."""
    parameters = _parameters(worker)
    if parameters is None:
        return
    method = f"{worker.__qualname__}.__init__"
    known = [parameter.name for parameter in parameters if parameter.kind in _BY_NAME]
    takes_all = any(parameter.kind is inspect.Parameter.VAR_KEYWORD for parameter in parameters)
    required = [each for each in parameters if each.default is each.empty and each.kind not in _VARIADIC]
    if positional := [parameter.name for parameter in required if parameter.kind not in _BY_NAME]:
        raise TypeError(f"{method} takes {positional[0]!r} only by position, but `args` are named: remove the `/`")
    if not takes_all and (unknown := [name for name in names if name not in known]):
        import difflib  # would delay the start of every worker

        similar = difflib.get_close_matches(unknown[0], known, n=1)
        guess = f", did you mean {similar[0]!r}?" if similar else ""
        raise TypeError(f"{method} has no parameter {unknown[0]!r}{guess} (it takes {', '.join(known) or 'none'})")
    if missing := [repr(parameter.name) for parameter in required if parameter.name not in names]:
        other = ", or to `calls` if it is another stage" if is_async(worker) else ""
        raise TypeError(f"{method} needs a value for {', '.join(missing)}: add it to `args` of the stage{other}")


def _parameters(worker: type[Worker]) -> list[inspect.Parameter] | None:
    """Returns the parameters of `__init__` without `self`, or `None` if other code may change the arguments."""
    if type(worker).__call__ is not type.__call__:
        return None
    if worker.__init__ is object.__init__:
        # A decorator of a missing package, such as `attrs.define`, may add the method.
        return None if placeholders.installed or worker.__new__ is not Worker.__new__ else []
    try:
        # The wrapper of a decorator may supply arguments of the function that it wraps.
        parameters = list(_reflection.signature(worker.__init__, follow_wrapped=False).parameters.values())
    except (TypeError, ValueError):  # native code may have no signature
        return None
    return parameters if parameters and parameters[0].kind in _VARIADIC else parameters[1:]
