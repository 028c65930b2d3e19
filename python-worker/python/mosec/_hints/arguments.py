"""Hints for arguments that other servers have."""

import functools
import inspect
from collections.abc import Callable, Iterator
from typing import Any, ParamSpec, TypeVar

from mosec.log import internal_logger

_Parameters = ParamSpec("_Parameters")
_Result = TypeVar("_Result")

# Smaller numbers were probably meant as megabytes or gigabytes.
_MIN_LIKELY_MEMORY = 1_000_000
# Our setting, and the names that newcomers try.
_SETTINGS = {
    "the flag --port or the variable MOSEC_PORT": "port",
    "the flag --address or the variable MOSEC_ADDRESS": "host address",
    "the flag --log-level": "log_level",
    "the flag --debug": "debug",
    "the flag --reload": "reload",
    "the flag --timeout, such as `--timeout 30s`": "timeout traffic",
    "the flag --capacity": "capacity max_queued_requests",
    "the flag --max-request-size": "max_request_size max_payload_size",
    "`num` of the stage": "workers num_workers workers_per_device replicas num_replicas",
    "`replicas` of the stage, and `idle_timeout` of `Server()` to scale to zero": "min_replicas",
    "`max_replicas` and `target_load` of the stage": "autoscaling_config max_replicas target_load",
    "the argument of `Server()`": "idle_timeout max_start_wait drain_timeout priority rollout keys requirements conda",
    "`pipeline` of `Server()`": "name",
    "`max_batch_size` of `append_worker`": "max_batch_size batch_size batchable",
    "`max_wait_time` of `append_worker`, in milliseconds": "batch_timeout batch_wait_timeout_s max_latency_ms max_wait",
    "`max_concurrency` of the stage": "max_ongoing_requests concurrency",
    "`route` of the stage": "path api_path route_prefix endpoint",
    "`gpus` and `cpus` of the stage": "accelerator device devices num_gpus num_cpus resources ray_actor_options",
    "`args` of `append_worker`": "kwargs init_args init_kwargs user_config",
    "`yield` in `forward`": "stream",
    "an attribute of the worker class with this name": "max_batch_cost max_request_items zero_copy resp_mime_type",
}


def warn_about_units(**sizes: int | str) -> None:
    for name, size in sizes.items():
        if isinstance(size, int) and 0 < size < _MIN_LIKELY_MEMORY:
            internal_logger().warning('%s=%d is a number of bytes: add a unit, as in "512MiB" or "2GiB"', name, size)


def explain_wrong_arguments(method: Callable[_Parameters, _Result]) -> Callable[_Parameters, _Result]:
    """Adds notes to Python's error about arguments that a method does not have."""

    @functools.wraps(method)
    def call(*values: _Parameters.args, **named: _Parameters.kwargs) -> _Result:
        try:
            return method(*values, **named)
        except TypeError as error:
            for advice in _advice(method, len(values), list(named)):
                error.add_note(f"help: {advice}")
            raise

    return call


def _advice(method: Callable[..., Any], positional: int, names: list[str]) -> Iterator[str]:
    if positional > method.__code__.co_argcount == 1:
        yield "pass worker classes to `append_worker`, and options such as --port on the command line"
    known = list(inspect.signature(method).parameters)[1:]
    for name in [name for name in names if name not in known]:
        if setting := next((setting for setting, others in _SETTINGS.items() if name in others.split()), None):
            yield f"instead of `{name}`, use {setting}"
        elif "args" in known:
            yield f"pass `{name}` to the worker with `args={{{name!r}: ...}}`, or use one of {', '.join(known)}"
