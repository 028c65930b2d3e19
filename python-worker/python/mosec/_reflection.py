"""Reads the functions of users, whose annotations may have names that exist only for type checkers.

Since Python 3.14, such names need no quotes (PEP 649), and the usual ways to read a function raise `NameError`.
"""

import inspect
import sys
from collections.abc import Callable
from typing import Any

if sys.version_info >= (3, 14):
    from annotationlib import Format, get_annotations


def signature(function: Callable[..., Any], follow_wrapped: bool = True) -> inspect.Signature:
    if sys.version_info >= (3, 14):
        return inspect.signature(function, follow_wrapped=follow_wrapped, annotation_format=Format.FORWARDREF)
    return inspect.signature(function, follow_wrapped=follow_wrapped)


def unresolved_annotations(function: Callable[..., Any]) -> dict[str, Any]:
    """Returns the annotations, in which a missing name is a text or a `ForwardRef`."""
    if sys.version_info >= (3, 14):
        return get_annotations(function, format=Format.FORWARDREF)
    return function.__annotations__
