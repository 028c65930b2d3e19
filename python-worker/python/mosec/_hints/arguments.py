"""Hints for arguments that other servers have. Their names are in crates/manifest/src/hints/guesses.rs."""

import functools
import inspect
from collections.abc import Callable, Iterator
from typing import Any, ParamSpec, TypeVar

from mosec import _native
from mosec.log import internal_logger

_Parameters = ParamSpec("_Parameters")
_Result = TypeVar("_Result")

# Smaller numbers were probably meant as megabytes or gigabytes.
_MIN_LIKELY_MEMORY = 1_000_000


def warn_about_units(**sizes: int | str) -> None:
    for name, size in sizes.items():
        if isinstance(size, int) and 0 < size < _MIN_LIKELY_MEMORY:
            internal_logger().warning('%s=%d is a number of bytes: add a unit, as in "512MiB" or "2GiB"', name, size)


def explain_wrong_arguments(method: Callable[_Parameters, _Result]) -> Callable[_Parameters, _Result]:
    """Adds notes to Python's error about arguments that a method does not have."""

    @functools.wraps(method)
    def call(*values: _Parameters.args, **named: _Parameters.kwargs) -> _Result:
        try:
            return method(*values, **named)
        except TypeError as error:
            for advice in _advice(method, len(values), list(named)):
                error.add_note(f"help: {advice}")
            raise

    return call


def _advice(method: Callable[..., Any], positional: int, names: list[str]) -> Iterator[str]:
    if positional > method.__code__.co_argcount == 1:
        yield "pass worker classes to `append_worker`, and options such as --port on the command line"
    known = list(inspect.signature(method).parameters)[1:]
    for name in [name for name in names if name not in known]:
        # The extension accepts only valid UTF-8, and `**` can pass any string.
        if name.isascii() and (setting := _native.argument_hint(name)):
            yield f"instead of `{name}`, use {setting}"
        elif "args" in known:
            yield f"pass `{name}` to the worker with `args={{{name!r}: ...}}`, or use one of {', '.join(known)}"
