"""Defines `Handle`, with which a worker calls another stage."""

from collections.abc import AsyncGenerator, Coroutine, Mapping
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:  # services without calls do not import it
    from mosec._calls.callee import Callee


class Handle:
    """Calls another stage of the pipeline. `__init__` of a worker gets one for each entry in `calls` of its stage.

    A call belongs to the request whose `forward` makes it, and is cancelled when that `forward` ends. It continues
    if another request waits for its task, or if the worker has passed that task to `keep_task`.
    """

    def __init__(self, callee: "Callee", /) -> None:
        self._callee = callee

    def __call__(
        self, item: Any, *, path: str | None = None, headers: Mapping[str, str] | None = None
    ) -> Coroutine[Any, Any, Any]:
        """Sends one item. Awaiting the call returns the result, or the list of parts if the stage streams.

        An engine gets a `POST` to `path` with `headers`, and the item as JSON unless it is bytes.

        Raises `CallError` if the response has a status of 400 or more.
        """
        return self._callee.call(self._callee.current_scope(), item, path, headers)

    def stream(
        self, item: Any, *, path: str | None = None, headers: Mapping[str, str] | None = None
    ) -> AsyncGenerator[Any, None]:
        """Same as a call, but yields each part when it arrives. Yields once if the stage does not stream."""
        return self._callee.stream(self._callee.current_scope(), item, path, headers)

    def __repr__(self) -> str:
        return f"<Handle of the stage {self._callee.stage}>"
