"""Main function of a worker process: loads the user's class and runs batches until the node agent stops it.

The node agent starts it as `python -m mosec.runner`, with the channel as standard input. With `preload`, it starts
a template in the same way, whose forks continue as workers.
"""

import faulthandler
import io
import json
import os
import sys
from pathlib import Path

from mosec import _native, _old_names, _progress, _status, _streams, context, log, server
from mosec._batching.batch_loop import BatchLoop
from mosec._batching.forward import Forward
from mosec._hints import exceptions, imports
from mosec._modes import debug, dry_run
from mosec._options import http_flags
from mosec._process import allocator, ending, lifecycle, script_by_value
from mosec._process.init_loop import create_with_loop
from mosec._process.lifecycle import close_worker, instantiate, warm_up
from mosec._process.metrics import export_metrics
from mosec._process.signals import install_signal_handlers
from mosec._process.threads import default_threads
from mosec._responses import last_error
from mosec._spec import StageSpec, WorkerSpec
from mosec._user_code import class_check, launch, source
from mosec.log import add_request_ids_to_other_loggers, internal_logger
from mosec.worker import Worker, has_tensors, is_async, is_default, splits, worker_label

# Same as the remarks in node-agent/src/supervisor.
_CLASS_REMARK = " (needs a newer `mosec` package in this Python interpreter)"
_CALLS_REMARK = " (`calls` needs a newer `mosec` package in this Python interpreter)"
_PRELOAD_REMARK = " (`preload` needs a newer `mosec` package in this Python interpreter)"
_DIRECTORY_REMARK = " (`private_directory` needs a newer `mosec` package in this Python interpreter)"
_HEALTH_REMARK = " (`health_contains` needs a newer `mosec` package in this Python interpreter)"
_IMAGE_REMARK = " (`image` needs a newer `mosec` package in this Python interpreter)"
_NODES_REMARK = " (`nodes` needs a newer `mosec` package in this Python interpreter)"


def main() -> int:
    """Loads and warms up the worker, then runs batches until the node agent stops it. Returns the exit status."""
    _set_up_output()
    fork = None
    if os.environ.pop("MOSEC_INTERNAL_TEMPLATE", None):
        from mosec._preload import template

        fork = template.run(_load_in_template)
    channel, spec_text = _native.Channel.attach()
    spec: WorkerSpec = json.loads(spec_text)
    if "calls" in spec:
        if fork:
            spec["calls"]["fd"] = fork.calls
        os.set_inheritable(spec["calls"]["fd"], False)
    socket_dir = _set_up_environment(spec)
    stage = spec["stage"]
    needs_socket = stage.get("engine") is not None or stage.get("max_concurrency")
    if needs_socket and socket_dir and not os.access(parent := os.path.dirname(socket_dir), os.W_OK | os.X_OK):
        channel.report_failed_start(f"cannot create a socket in {parent}: set TMPDIR to a writable directory")
        return 1
    if stage.get("private_directory"):
        from mosec._process import private_directory

        try:
            private_directory.enter(Path(channel.create_socket_dir()), spec["source"])
        except OSError as error:
            channel.report_failed_start(f"cannot create the private directory: {error}: set TMPDIR to one with room")
            return 1
    if (engine := stage.get("engine")) is not None:
        from mosec._engines import engine_process

        for remark in (_IMAGE_REMARK, _HEALTH_REMARK, _DIRECTORY_REMARK, _NODES_REMARK):
            engine["command"] = engine["command"].removeprefix(f"'{remark}' ")
        return engine_process.run(channel, spec)
    if not fork:
        _set_up_interpreter(stage)
    if spec["replica"] == 1 and (fork or not stage.get("preload")) and not _native.IS_PORTABLE:
        imports.measure(is_fork=bool(fork))
    export_metrics()
    if spec.get("reports_warm_up"):
        lifecycle.report_warm_up = channel.report_warm_up
    context._paths = spec.get("paths", ())
    if spec.get("reports_exceptions"):
        last_error.send = channel.report_exception
    if spec.get("reports_warnings"):
        _status.send = channel.report_warning
    if spec.get("has_jobs"):
        _progress.send = channel.report_progress
    pid = os.getpid()
    try:
        if debug.is_on():
            debug.attach_terminal()
        worker_class = fork.become_replica(spec) if fork else _load_class(spec)
        if concurrency := stage.get("max_concurrency"):
            from mosec._independent import independent

            independent.run(channel, worker_class, spec, concurrency)
            return 0
        loop_class, forward_class = _batch_classes(worker_class)
        worker, forward = _create_worker(worker_class, spec, forward_class)
        if worker.zero_copy:
            channel.enable_views()
        may_repeat = stage.get("delivery") != "at_most_once"
        loop = loop_class(channel, worker, forward, stage["timeout"] / 1000, may_repeat)
        install_signal_handlers(loop.on_alarm)
    except BaseException as error:  # report any error to the node agent, including SystemExit
        if os.getpid() != pid:  # a process that user code has forked
            raise
        channel.report_failed_start(exceptions.describe_failed_start(error))
        return 1
    internal_logger().info("%s socket connected to the node agent", worker_label(worker))
    if spec.get("open_limits") and (splits(worker) or (has_tensors(worker_class) and worker.max_batch_size > 1)):
        channel.report_splitting()
    channel.report_ready()
    loop.run(spec.get("open_limits"))
    close_worker(worker, forward.run_coroutine)
    forward.close()
    return 0


def _set_up_output() -> None:
    """Flushes stdout and stderr after each line, and prints a traceback after a crash in native code."""
    _streams.keep_stderr()
    _streams.flush_after_each_line()
    faulthandler.enable(_streams.stderr())


def _set_up_environment(spec: WorkerSpec) -> str | None:
    """Applies and removes the variables of the agent. Returns the directory for the sockets of this process."""
    log.worker_arguments = spec["source"].get("argv", [])
    socket_dir = os.environ.pop("MOSEC_WORKER_SOCKET_DIR", None)  # the channel has read it; user code must not use it
    if (home := os.environ.pop("MOSEC_INTERNAL_HOME", None)) and socket_dir:  # set if the agent isolates pipelines
        from mosec._process import caches

        caches.redirect(Path(home), Path(socket_dir).parent)
    return socket_dir


def _set_up_interpreter(stage: StageSpec) -> None:
    """Makes the changes that must precede user code. Forks inherit them."""
    if "secrets" in stage:
        _native.remember_secrets(json.dumps(stage["secrets"]))
    _keep_lines_whole(log.worker_arguments or [])
    allocator.keep_freed_memory()
    add_request_ids_to_other_loggers()


def _keep_lines_whole(argv: list[str]) -> None:
    """With `python -u`, `print` writes a line in several parts. A line of the access log could come between them."""
    streams = [stream for stream in (sys.stdout, sys.stderr) if isinstance(stream, io.TextIOWrapper)]
    if any(stream.write_through for stream in streams) and http_flags.has_access_log(argv):
        for stream in streams:
            stream.reconfigure(write_through=False)


def _load_in_template(spec: WorkerSpec) -> type[Worker]:
    _set_up_environment(spec)
    _set_up_interpreter(spec["stage"])
    return _load_class(spec)


def _load_class(spec: WorkerSpec) -> type[Worker]:
    """Loads and checks the worker class, and calls its `preload` if the stage has this setting."""
    worker_class = _load_user_code(spec)
    _streams.flush_after_each_line()  # the script may have opened them again
    class_check.verify(worker_class, spec)
    if spec["stage"].get("preload"):
        from mosec._preload import class_method

        class_method.call(worker_class, spec["stage"])
    return worker_class


def _load_user_code(spec: WorkerSpec) -> type[Worker]:
    """Prepares this process like one that runs the user's script, and returns the worker class."""
    stage, code = spec["stage"], spec["source"]
    # The agent's own umask makes files private. User code gets the umask that the agent was started with.
    if (umask := spec.get("umask")) is not None:
        os.umask(umask)
    server.in_worker = True
    state = launch.take()
    launch.become_child(spec["replica"], state.get("start_method"))
    with default_threads(spec.get("threads")):
        source.run_in_worker(code, state, stage["module"])
        class_name = stage["class"]
        for remark in (_CLASS_REMARK, _CALLS_REMARK, _PRELOAD_REMARK, _DIRECTORY_REMARK):
            class_name = class_name.removesuffix(remark)
        worker_class = source.load_worker_class(stage["module"], class_name)
    # A codec of the user may use cloudpickle, and the next stage must get its own classes, not copies.
    if "__mp_main__" in sys.modules and is_default(worker_class.serialize_ipc):
        script_by_value.register()
    return worker_class


def _batch_classes(worker_class: type[Worker]) -> tuple[type[BatchLoop], type[Forward]]:
    if not has_tensors(worker_class):
        return BatchLoop, Forward
    from mosec._tensors import forward, loop

    return loop.TensorLoop, forward.TensorForward


def _create_worker(
    worker_class: type[Worker], spec: WorkerSpec, forward_class: type[Forward] = Forward
) -> tuple[Worker, Forward]:
    """Creates a worker that gets batches, and warms it up."""
    if is_async(worker_class):
        worker, event_loop = create_with_loop(lambda: instantiate(worker_class, spec))
    else:
        worker, event_loop = instantiate(worker_class, spec), None
    forward = forward_class(worker, event_loop)
    if dry_run.is_on():
        dry_run.use_example(worker, is_called=spec.get("is_called", False))
    else:
        warm_up(worker, forward.warm_up)
    return worker, forward


_old_names.add_to(__name__)

if __name__ == "__main__":
    # The user's script replaces `__main__`, so import this module under its own name.
    from mosec import runner

    launch.restart_with_flags()
    source.remove_launch_directory()
    ending.run_and_exit(runner.main)
