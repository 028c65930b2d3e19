"""Runs workers whose requests start and end independently: an async `forward`, one that yields, or a `StepWorker`."""

import asyncio
import contextlib
from collections.abc import Callable, Iterator
from typing import Any

from mosec import _old_names
from mosec._batching.batch_loop import BatchLoop
from mosec._batching.forward import Forward
from mosec._batching.items import reject_groups
from mosec._independent.concurrent import ConcurrentLoop
from mosec._independent.steps import StepLoop
from mosec._independent.time_limit import TimeLimit
from mosec._modes import dry_run
from mosec._process import ending, lifecycle
from mosec._process.signals import install_signal_handlers
from mosec.log import internal_logger
from mosec.runtime import require_concurrency
from mosec.worker import StepWorker, Worker, is_async, worker_label

# Default of `--forward-grace`, in ms.
_FORWARD_GRACE = 10_000


def run(channel: Any, worker_class: type[Worker], spec: dict[str, Any], size: int) -> None:
    """Creates the worker and serves up to `size` requests at the same time, until the node agent stops it."""
    # Stages of manifests have no `Runtime` that checks this.
    if issubclass(worker_class, StepWorker):
        require_concurrency(worker_class, size, 1)
    else:
        require_concurrency(worker_class, 1, size)
    reject_groups(worker_class)
    limit = TimeLimit(channel, spec["stage"]["timeout"] / 1000, spec.get("forward_grace", _FORWARD_GRACE) / 1000)
    if is_async(worker_class):
        _run_async(channel, lambda: lifecycle.instantiate(worker_class, spec), size, limit)
    else:
        _run_steps(channel, lambda: lifecycle.instantiate(worker_class, spec, size), size, limit)


@contextlib.contextmanager
def _event_loop() -> Iterator[asyncio.Runner]:
    with asyncio.Runner() as event_loop:
        try:
            yield event_loop
        except BaseException:
            ending.begin(1, has_failed=True)  # closing the loop waits for its tasks and threads
            raise


def _run_async(channel: Any, create_worker: Callable[[], Worker], size: int, limit: TimeLimit) -> None:
    async def create_in_event_loop() -> Worker:
        return create_worker()

    def run_example(example: Any) -> bytes:
        return event_loop.run(loop.run_example(example))

    with _event_loop() as event_loop:
        worker = event_loop.run(create_in_event_loop())
        loop = ConcurrentLoop(worker, size, limit)
        if size == 1:
            internal_logger().info(
                "%s other requests wait while `forward` awaits: set `max_concurrency` to serve them at the same time",
                worker_label(worker),
            )
        if dry_run.is_on():
            _serve_dry_run(channel, worker, run_example, limit)
        else:
            lifecycle.warm_up(worker, run_example)
            install_signal_handlers(loop.on_alarm)
            event_loop.run(loop.serve(channel))
        lifecycle.close_worker(worker, event_loop.run)


def _run_steps(channel: Any, create_worker: Callable[[], Worker], size: int, limit: TimeLimit) -> None:
    worker = create_worker()
    worker.max_batch_size = size
    loop = StepLoop(worker, limit)
    if dry_run.is_on():
        _serve_dry_run(channel, worker, lambda example: loop.run_examples([example]), limit)
    else:
        lifecycle.warm_up(worker, loop.run_examples, together=True)
        install_signal_handlers(limit.on_alarm)
        loop.serve(channel)
    lifecycle.close_worker(worker, asyncio.run)


def _serve_dry_run(channel: Any, worker: Worker, run_example: Callable[[Any], bytes], limit: TimeLimit) -> None:
    """Serves batches of one request, because a dry run has no gateway that opens connections."""

    class Adapter(Worker):
        example, multi_examples = worker.example, worker.multi_examples

        def deserialize_ipc(self, data: bytes) -> Any:
            return worker.deserialize_ipc(data)

        def forward(self, data: Any) -> bytes:
            return run_example(data)

        def serialize(self, data: bytes) -> bytes:
            return data

    adapter = Adapter()
    adapter.stage, adapter.worker_id = worker.stage, worker.worker_id
    dry_run.use_example(adapter)
    loop = BatchLoop(channel, adapter, Forward(adapter), limit.timeout)
    install_signal_handlers(loop.on_alarm)
    channel.report_ready()
    loop.run()


_old_names.add_to(__name__)
