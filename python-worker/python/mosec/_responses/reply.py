"""The interface between the encoder of a response and the mixins that serve another vendor's API (ADR 65)."""

from abc import ABC, abstractmethod
from typing import Any


class Reply(ABC):
    """Translates what a worker yields for one request to the parts that an API defines."""

    #: The argument of `forward` or `start`.
    request: Any
    #: Content type of the response.
    mime: str
    #: If false, `add` returns nothing, and `end` returns only the body.
    is_stream: bool
    #: Set by `add` to end the request although the worker may have more parts.
    is_complete = False
    #: Text of an event that ends a stream to a client. Other stages do not get it.
    last_event: str | None = None

    @abstractmethod
    def add(self, part: Any) -> list[Any]:
        """Takes a part from the worker, and returns the parts to send now."""

    @abstractmethod
    def end(self) -> list[Any]:
        """Returns the remaining parts."""
