"""Creates, warms up and closes the instance of a worker class."""

import contextlib
import dataclasses
import inspect
import json
from collections.abc import Callable
from typing import Any

from mosec import _streams, errors
from mosec._hints import imports
from mosec._process import gpu_errors
from mosec._requests import signatures, typed
from mosec._responses.failure import FAILURES
from mosec._spec import WorkerSpec
from mosec.log import internal_logger
from mosec.worker import Worker, worker_label

#: Reports the start of the warm-up to the node agent. `runner` sets it if the agent supports this message.
report_warm_up: Callable[[], None] | None = None


def instantiate(
    worker_class: type[Worker],
    spec: WorkerSpec,
    step_size: int | None = None,
    handles: dict[str, Any] | None = None,
) -> Worker:
    """Creates a worker and sets its attributes. `step_size`: the `max_batch_size` of a `StepWorker`."""
    stage = spec["stage"]
    attributes = {"worker_id": spec["replica"], "stage": stage["name"], "max_batch_size": stage["max_batch_size"]}
    # `__init__` reads the values of the class. Creating the object in two steps would bypass metaclasses.
    for name, value in (attributes | ({"max_batch_size": step_size} if step_size else {})).items():
        if getattr(worker_class, f"_{name}") is getattr(Worker, f"_{name}"):
            setattr(worker_class, f"_{name}", value)
    unused_settings = signatures.unused_settings(worker_class) if spec["replica"] == 1 else []
    for warning in signatures.unused_hooks(worker_class) + unused_settings:
        internal_logger().warning("%s", warning)
    worker = worker_class(**json.loads(stage.get("args", "{}")), **handles or {})
    _streams.flush_after_each_line()  # `__init__` may have replaced them
    imports.report()
    with contextlib.suppress(dataclasses.FrozenInstanceError):
        for name, value in attributes.items():
            setattr(worker, name, value)
    try:
        signatures.check_instance(worker)
    except TypeError as error:
        if spec.get("gets_all_requests"):
            raise
        # A failed start would also stop the routes that work.
        internal_logger().error("%s %s", worker_label(worker), error)
    typed.install(worker)
    if spec.get("is_called"):
        typed.install_for_calls(worker)
    return worker


def warm_up(worker: Worker, run_example: Callable[[Any], object], together: bool = False) -> None:
    """Calls `run_example` with each example, or with a list of all if `together` is set.

    Logs errors and continues, unless they have left the GPU unusable.
    """
    logger = internal_logger()
    try:
        if _has_example(worker.multi_examples):
            examples = worker.multi_examples
        elif _has_example(worker.example):
            examples = [worker.example]
        else:
            return
        if report_warm_up:
            report_warm_up()
        for example in [examples] if together else examples:
            run_example(example)
        logger.info("%s warmup successfully", worker_label(worker))
    except FAILURES as error:
        if gpu_errors.find_fatal(error):
            raise
        logger.exception("%s warmup failed: %s", worker_label(worker), errors.summarize(error))
    _streams.flush_after_each_line()
    imports.report()


def close_worker(worker: Worker, run_coroutine: Callable[[Any], Any]) -> None:
    """Calls the worker's `close` method, if it has one. Logs errors and continues."""
    try:
        method = getattr(worker, "close", None)
        if callable(method):
            result = method()
            if inspect.iscoroutine(result):
                run_coroutine(result)
    except FAILURES as error:
        internal_logger().exception("%s close failed: %s", worker_label(worker), errors.summarize(error))


def _has_example(example: Any) -> bool:
    try:
        return bool(example)
    except ValueError:  # a NumPy array has no truth value
        return True
