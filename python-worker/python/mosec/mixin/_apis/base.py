"""The base class of mixins whose responses are written by a `Reply`."""

from collections.abc import Collection
from typing import Any

from mosec.worker import Worker


class ReplyMixin:
    """Checks a worker class when it is defined. Subclasses set `_mosec_reply` and `_mosec_schemas` of `Worker`."""

    #: The optional features that the worker implements. Requests that need others get 422.
    supports: Collection[str] = ()

    _mosec_features: tuple[str, ...] = ()

    def __init_subclass__(cls, **options: Any) -> None:
        super().__init_subclass__(**options)
        if issubclass(cls, Worker) and cls._mosec_reply is None:
            raise TypeError(f"{cls.__qualname__} does not use its mixin: list it first in the base classes")
        if isinstance(cls.supports, str) or not set(cls.supports) <= set(cls._mosec_features):
            found = f"{cls.__qualname__}.supports, found {cls.supports!r}"
            raise TypeError(f"expected a tuple with some of {cls._mosec_features} as {found}")
