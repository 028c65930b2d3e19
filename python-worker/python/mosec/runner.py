"""Main function of a worker process: loads the user's class and runs batches until the node agent stops it.

The node agent starts it as `python -m mosec.runner`, with the channel as standard input.
"""

import contextlib
import dataclasses
import faulthandler
import inspect
import io
import json
import os
import sys
import traceback
from collections.abc import Callable
from typing import Any

from mosec import errors, server
from mosec._batching.batch_loop import BatchLoop
from mosec._batching.forward import Forward
from mosec._modes import debug, dry_run
from mosec._process import allocator, ending, gpu_errors, pickling
from mosec._process.init_loop import create_with_loop
from mosec._process.metrics import export_metrics
from mosec._process.signals import install_signal_handlers
from mosec._process.threads import default_threads
from mosec._requests import typed
from mosec._responses.failure import FAILURES
from mosec._user_code import class_check, launch, source
from mosec.log import add_request_ids_to_other_loggers, internal_logger
from mosec.worker import Worker, is_async, is_default, worker_label

# Same as `CLASS_REMARK` in node-agent/src/workers/process.rs.
_CLASS_REMARK = " (needs a newer `mosec` package in this Python interpreter)"


def main() -> int:
    """Loads and warms up the worker, then runs batches until the node agent stops it. Returns the exit status."""
    from mosec import _native

    _set_up_output()
    channel, spec_text = _native.Channel.attach()
    socket_dir = os.environ.pop("MOSEC_WORKER_SOCKET_DIR", None)  # the channel has read it; user code must not use it
    spec = json.loads(spec_text)
    needs_socket = spec["stage"].get("engine") is not None or spec["stage"].get("max_concurrency")
    if needs_socket and socket_dir and not os.access(parent := os.path.dirname(socket_dir), os.W_OK | os.X_OK):
        channel.report_failed_start(f"cannot create a socket in {parent}: set TMPDIR to a writable directory")
        return 1
    if spec["stage"].get("engine") is not None:
        from mosec._engines import engine_process

        return engine_process.run(channel, spec)
    allocator.keep_freed_memory()
    add_request_ids_to_other_loggers()
    export_metrics()
    pid = os.getpid()
    try:
        if debug.is_on():
            debug.attach_terminal()
        worker_class = load_worker_class(spec)
        class_check.verify(worker_class, spec)
        if concurrency := spec["stage"].get("max_concurrency") or dry_run.concurrency():
            from mosec._independent import independent

            independent.run(channel, worker_class, spec, concurrency)
            return 0
        worker, forward, timeout = create_worker(worker_class, spec)
        if worker.zero_copy:
            channel.enable_views()
        loop = BatchLoop(channel, worker, forward, timeout, may_repeat=spec["stage"].get("delivery") != "at_most_once")
        install_signal_handlers(loop.on_alarm)
    except BaseException:  # report any error to the node agent, including SystemExit
        if os.getpid() != pid:  # a process that user code has forked
            raise
        channel.report_failed_start(traceback.format_exc())
        return 1
    internal_logger().info("%s socket connected to the node agent", worker_label(worker))
    channel.report_ready()
    loop.run()
    close_worker(worker, forward.run_coroutine)
    forward.close()
    return 0


def _set_up_output() -> None:
    """Flushes stdout and stderr after each line, and prints a traceback after a crash in native code.

    Python buffers output to a pipe, and a killed process loses its buffer.
    """
    for stream in (sys.stdout, sys.stderr):
        if isinstance(stream, io.TextIOWrapper):
            stream.reconfigure(line_buffering=True)
    if sys.stderr is not None:
        faulthandler.enable()


def load_worker_class(spec: dict[str, Any]) -> type[Worker]:
    """Prepares this process like one that runs the user's script, and returns the worker class."""
    stage, code = spec["stage"], spec["source"]
    # The agent's own umask makes files private. User code gets the umask that the agent was started with.
    if spec.get("umask") is not None:
        os.umask(spec["umask"])
    server.in_worker = True
    state = launch.take()
    launch.become_child(spec["replica"], state.get("start_method"))
    with default_threads(spec.get("threads")):
        source.run_in_worker(code, state, defines_class=stage["module"] == "__main__")
        worker_class = source.load_worker_class(stage["module"], stage["class"].removesuffix(_CLASS_REMARK))
    # A codec of the user may use cloudpickle, and the next stage must get its own classes, not copies.
    if "__mp_main__" in sys.modules and is_default(worker_class.serialize_ipc):
        pickling.send_script_by_value()
    return worker_class


def create_worker(worker_class: type[Worker], spec: dict[str, Any]) -> tuple[Worker, Forward, float]:
    """Creates the worker of one replica and warms it up.

    Also returns its `Forward` and the time limit of `forward` in seconds.
    """
    if is_async(worker_class):
        worker, event_loop = create_with_loop(lambda: instantiate(worker_class, spec))
    else:
        worker, event_loop = instantiate(worker_class, spec), None
    forward = Forward(worker, event_loop)
    if dry_run.is_on():
        dry_run.use_example(worker)
    else:
        warm_up(worker, forward.warm_up)
    return worker, forward, spec["stage"]["timeout"] / 1000


def instantiate(worker_class: type[Worker], spec: dict[str, Any], step_size: int | None = None) -> Worker:
    """Creates a worker and sets its attributes. `step_size`: the `max_batch_size` of a `StepWorker`."""
    stage = spec["stage"]
    attributes = {"worker_id": spec["replica"], "stage": stage["name"], "max_batch_size": stage["max_batch_size"]}
    # `__init__` reads the values of the class. Creating the object in two steps would bypass metaclasses.
    for name, value in (attributes | ({"max_batch_size": step_size} if step_size else {})).items():
        if getattr(worker_class, f"_{name}") is getattr(Worker, f"_{name}"):
            setattr(worker_class, f"_{name}", value)
    worker = worker_class(**json.loads(stage.get("args", "{}")))
    with contextlib.suppress(dataclasses.FrozenInstanceError):
        for name, value in attributes.items():
            setattr(worker, name, value)
    typed.install(worker)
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
        for example in [examples] if together else examples:
            run_example(example)
        logger.info("%s warmup successfully", worker_label(worker))
    except FAILURES as error:
        if gpu_errors.find_fatal(error):
            raise
        logger.exception("%s warmup failed: %s", worker_label(worker), errors.summarize(error))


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


if __name__ == "__main__":
    # The user's script replaces `__main__`, so import this module under its own name.
    from mosec import runner

    launch.restart_with_flags()
    source.remove_launch_directory()
    ending.run_and_exit(runner.main)
