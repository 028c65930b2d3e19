"""Connects a process to its node agent, and gives its worker the handles."""

from collections.abc import Callable

from mosec._calls.callee import CALLS_PER_REQUEST, Callee
from mosec._calls.handle import Handle
from mosec._calls.link import Link
from mosec._spec import WorkerSpec
from mosec.worker import Worker


async def create_caller(
    spec: WorkerSpec, create_worker: Callable[[dict[str, Handle]], Worker], restart_process: Callable[[str], None]
) -> Worker:
    """Creates a worker with its handles."""
    link = Link(restart_process)
    await link.connect(spec["calls"]["fd"])
    slots = max(2 * CALLS_PER_REQUEST, spec["stage"]["max_concurrency"])
    # If a request may run again, so may its calls: a caller has `at_most_once` if a callee has it.
    may_repeat = spec["stage"]["delivery"] == "retry" and spec["stage"]["attempts"] > 1
    callees = {name: Callee(link, callee, slots, may_repeat) for name, callee in spec["calls"]["callees"].items()}
    worker = create_worker({name: Handle(callee) for name, callee in callees.items()})
    for callee in callees.values():
        callee.caller = worker
    return worker
