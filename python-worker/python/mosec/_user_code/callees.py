"""Checks the `calls` of a stage, for which `__init__` of its worker class gets handles."""

from collections.abc import Collection, Mapping
from typing import Any

from mosec.worker import SSEWorker, Worker, is_async


def checked(calls: Any, arg_names: Collection[str], stage_types: tuple[type, ...]) -> dict[str, Any]:
    """Returns a copy of `calls`. Its stages exist before their caller, so no cycle consists only of calls."""
    if calls is None:
        return {}
    if not isinstance(calls, Mapping):
        raise TypeError(f'expected a dictionary such as {{"embed": Runtime(Embed)}} as calls, found {calls!r:.80}')
    for name, stage in calls.items():
        if not (isinstance(name, str) and name.isidentifier()):
            raise ValueError(f"expected names of parameters of `__init__` as the keys of calls, found {name!r:.80}")
        if name in arg_names:
            raise ValueError(f"{name!r} is in both `args` and `calls`: remove one of them")
        if not isinstance(stage, stage_types):
            raise TypeError(f"calls[{name!r}]: expected a stage, found {_advice(stage)}")
        if issubclass(getattr(stage, "worker", Worker), SSEWorker):
            raise TypeError(f"calls[{name!r}]: an SSEWorker cannot be called: use a Worker whose `forward` yields")
    return dict(calls)


def check_caller(worker: type[Worker], max_batch_size: int) -> None:
    """Raises an error if a class cannot call other stages."""
    name = worker.__qualname__
    if not is_async(worker):
        raise TypeError(f"{name} has `calls`, so it must be a Worker with an `async def forward` that awaits them")
    if max_batch_size > 1:
        raise ValueError(f"{name} has `calls`, so it gets single requests: set max_batch_size on the called stages")


def _advice(value: Any) -> str:
    if isinstance(value, Worker):
        return f"an instance of {type(value).__name__}: write Runtime({type(value).__name__})"
    if isinstance(value, type):
        return f"the class {value.__name__}: write Runtime({value.__name__})"
    return f"{value!r:.80}: pass a Runtime, or the result of `append_worker` or `append_engine`"
