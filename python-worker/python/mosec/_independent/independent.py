"""Runs workers whose requests start and end independently: an async `forward`, one that yields, or a `StepWorker`."""

import asyncio
import contextlib
import functools
from collections.abc import Iterator

from mosec import _old_names
from mosec._batching.items import reject_groups
from mosec._independent.codec import Codec, PlainCodec
from mosec._independent.concurrent import ConcurrentLoop
from mosec._independent.steps import StepLoop
from mosec._independent.time_limit import TimeLimit
from mosec._modes import dry_run
from mosec._native import Channel
from mosec._process import ending, lifecycle
from mosec._process.signals import install_signal_handlers
from mosec._spec import WorkerSpec
from mosec._user_code.callees import check_caller
from mosec.log import internal_logger
from mosec.runtime import require_concurrency
from mosec.worker import StepWorker, WebSocketWorker, Worker, has_tensors, is_async, worker_label

# Default of `--forward-grace`, in ms.
_FORWARD_GRACE = 10_000


def run(channel: Channel, worker_class: type[Worker], spec: WorkerSpec, size: int) -> None:
    """Creates the worker and serves up to `size` requests at the same time, until the node agent stops it."""
    # Stages of manifests have no `Runtime` that checks this.
    if "calls" in spec:
        check_caller(worker_class, 1)
    if issubclass(worker_class, StepWorker):
        require_concurrency(worker_class, size, 1)
    else:
        require_concurrency(worker_class, 1, size)
    reject_groups(worker_class)
    limit = TimeLimit(channel, spec["stage"]["timeout"] / 1000, spec.get("forward_grace", _FORWARD_GRACE) / 1000)
    if is_async(worker_class):
        _run_async(channel, worker_class, spec, size, limit)
    else:
        _run_steps(channel, worker_class, spec, size, limit)


@contextlib.contextmanager
def _event_loop() -> Iterator[asyncio.Runner]:
    with asyncio.Runner() as event_loop:
        try:
            yield event_loop
        except BaseException:
            ending.begin(1, has_failed=True)  # closing the loop waits for its tasks and threads
            raise


def _create_loop(worker: Worker, spec: WorkerSpec, size: int, limit: TimeLimit) -> ConcurrentLoop:
    if isinstance(worker, WebSocketWorker):
        from mosec._independent.websocket_loop import WebSocketCodec, WebSocketLoop

        return WebSocketLoop(worker, size, limit, WebSocketCodec(worker, limit, spec["max_request_bytes"]))
    codec = _create_codec(worker)
    if "calls" in spec:
        from mosec._independent.caller import CallerLoop

        return CallerLoop(worker, size, limit, codec)
    return ConcurrentLoop(worker, size, limit, codec)


def _create_codec(worker: Worker) -> Codec:
    if has_tensors(type(worker)):
        from mosec._independent.tensors import TensorCodec

        return TensorCodec(worker)
    return PlainCodec(worker)


def _run_async(channel: Channel, worker_class: type[Worker], spec: WorkerSpec, size: int, limit: TimeLimit) -> None:
    async def create_in_event_loop() -> Worker:
        create_worker = functools.partial(lifecycle.instantiate, worker_class, spec, None)
        if "calls" not in spec:
            return create_worker()
        from mosec._calls.create import create_caller

        return await create_caller(spec, create_worker, limit.restart_process)

    with _event_loop() as event_loop:
        worker = event_loop.run(create_in_event_loop())
        loop = _create_loop(worker, spec, size, limit)
        if size == 1:
            internal_logger().info(
                "%s other requests wait while `forward` awaits: set `max_concurrency` to serve them at the same time",
                worker_label(worker),
            )
        if dry_run.is_on():
            dry_run.use_example(worker, gets_batches=False)
        elif "calls" not in spec:  # the callees may still load their models
            lifecycle.warm_up(worker, lambda example: event_loop.run(loop.run_example(example)))
        install_signal_handlers(loop.on_alarm)
        event_loop.run(loop.serve(channel, spec.get("reports_loop_time", False)))
        lifecycle.close_worker(worker, event_loop.run)


def _run_steps(channel: Channel, worker_class: type[Worker], spec: WorkerSpec, size: int, limit: TimeLimit) -> None:
    worker = lifecycle.instantiate(worker_class, spec, size)
    worker.max_batch_size = size
    loop = StepLoop(worker, limit)
    if dry_run.is_on():
        dry_run.use_example(worker, gets_batches=False)
    else:
        lifecycle.warm_up(worker, loop.run_examples, together=True)
    install_signal_handlers(limit.on_alarm)
    loop.serve(channel)
    lifecycle.close_worker(worker, asyncio.run)


_old_names.add_to(__name__)
