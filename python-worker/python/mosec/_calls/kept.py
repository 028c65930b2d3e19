"""Defines `keep_task`, with which a worker lets calls outlive their request."""

from typing import TYPE_CHECKING, Any, TypeVar

if TYPE_CHECKING:  # services without calls do not import it
    import asyncio

_Task = TypeVar("_Task", bound="asyncio.Future[Any]")

#: The unfinished tasks that were passed to `keep_task`.
tasks: "set[asyncio.Future[Any]]" = set()


def keep_task(task: _Task) -> _Task:
    """Lets a task and its calls to other stages continue after the end of the request. Returns the task.

    Use it for work in the background, as in `keep_task(asyncio.create_task(self.refresh(key)))`. It also applies to the
    tasks that this one waits for, and protects it from the garbage collector. `task.cancel()` still ends its calls.
    """
    if not hasattr(task, "add_done_callback"):
        raise TypeError(f"expected a task, found {task!r}: pass the result of `asyncio.create_task`")
    tasks.add(task)
    task.add_done_callback(tasks.discard)
    return task
