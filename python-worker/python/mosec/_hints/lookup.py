"""Finds the advice for the class of another package."""

from collections.abc import Mapping


def by_class(type_: type, advice: Mapping[str, str]) -> str | None:
    """Returns the advice for the closest base class. Keys are `package.Class`, because classes move between modules."""
    names = (f"{str(base.__module__).partition('.')[0]}.{base.__name__}" for base in type_.__mro__)
    return next((advice[name] for name in names if name in advice), None)
