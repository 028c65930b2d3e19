"""Settings of a stage: its worker class, number of processes, batching and limits."""

import contextlib
import inspect
import itertools
import math
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Any

from mosec import _native
from mosec._user_code import init_args
from mosec.env import duration
from mosec.worker import SSEWorker, StepWorker, Worker, is_async, yields

# Maximum attempts for a request at one stage. Same as `DEFAULT_ATTEMPTS` in crates/types/src/spec/stage.rs.
ATTEMPTS = 3
_START_METHODS = ("fork", "spawn")
_BATCHING = ("window", "adaptive")
# One counter for the whole process, so that stage names are unique across routes.
_stage_numbers = itertools.count(1)
# Same as in crates/types/src/resources.rs.
_WHOLE_GPU = 100
_WHOLE_CPU = 1000
_MAX_GPUS = 32
# Same as in `StageSpec::validate` of crates/types/src/spec/stage.rs.
_MAX_NAME_BYTES = 200

#: Environment variables of a stage: one dictionary for all processes, or one for each.
Env = Mapping[str, str] | Sequence[dict[str, str]]


class _Default(int):
    """A default value that differs by its identity from the same number as an argument."""


#: Default of `gpus`. Like 0, it reserves no GPU. Unlike 0, it does not hide the GPUs.
GPUS_NOT_SET = _Default(0)


class Runtime:
    """One stage: a worker class and how it runs. Several routes can share a stage and its queue."""

    def __init__(
        self,
        worker: type[Worker],
        num: int = 1,
        max_batch_size: int = 1,
        max_wait_time: int | str = 0,
        timeout: float | str = 0.0,
        start_method: str = "spawn",
        env: Env | None = None,
        batching: str = "window",
        max_requests: int = 0,
        max_memory: int | str = 0,
        max_concurrency: int = 1,
        *,
        name: str | None = None,
        args: Mapping[str, Any] | None = None,
        gpus: float | str = GPUS_NOT_SET,
        gpu_memory: int | str = 0,
        cpus: float | str = 0,
        memory: int | str = 0,
    ) -> None:
        """`max_wait_time`: maximum time in ms that a batch waits for more requests; 0 uses `--wait`.

        `timeout`: maximum time of `forward` in s; 0 uses `--timeout`. `env`: variables for all processes, or a list.
        `start_method`: accepted for compatibility with MOSEC; processes are always spawned. `batching`: "window", or
        "adaptive" to send a batch immediately if a process is idle. `max_requests`, `max_memory` (bytes): limits after
        which a process is replaced; 0 for no limit. `max_concurrency`: number of requests that an async `forward`
        handles at the same time in one process. Times and sizes may also be texts with a unit, such as "30s" or "2GiB".
        `Server.append_worker` describes `name`, `args` and the resources.
        """
        self.max_wait_time: int = from_text("maximum wait time", max_wait_time, duration)
        self.timeout: float = from_text("forward timeout", timeout, _native.parse_time)
        self.max_memory: int = from_text("max_memory", max_memory, _native.parse_size)
        with contextlib.suppress(TypeError, ValueError):  # reported below
            batching = _native.parse_choice(batching, _BATCHING)
        require(isinstance(worker, type) and issubclass(worker, Worker), "worker must be inherited from mosec.Worker")
        require_number("worker number", num, 1)
        require_number("maximum batch size", max_batch_size, 1)
        require_number("maximum wait time", self.max_wait_time, 0)
        require(
            isinstance(self.timeout, int | float),
            f"forward timeout must be a number but you give {type(timeout)}",
        )
        require(self.timeout >= 0, "forward timeout must be no less than 0")
        require(start_method in _START_METHODS, f"start method must be one of {set(_START_METHODS)}")
        self.env = env_of_each(env, num)
        require(batching in _BATCHING, f"batching must be one of {_BATCHING} but you give {batching!r}")
        require_number("max_requests", max_requests, 0)
        require_number("max_memory", self.max_memory, 0)
        require_number("max_concurrency", max_concurrency, 1)
        require_concurrency(worker, max_batch_size, max_concurrency)
        self.worker = worker
        self.num = num
        self.max_batch_size = max_batch_size
        self.start_method = start_method
        self.batching = batching
        self.max_requests = max_requests
        self.max_concurrency = max_concurrency
        self.needs = resources(gpus, gpu_memory, cpus, memory)
        self.env = env_for_gpus(self.env, num, gpus)
        self.args = init_args.to_json(args)
        init_args.check(worker, self.args)
        self.name = stage_name(name, f"{worker.__name__}_{next(_stage_numbers)}")

    @property
    def concurrency(self) -> int | None:
        """Number of requests that one process handles at the same time. `None` if it handles batches."""
        if issubclass(self.worker, StepWorker):
            return self.max_batch_size
        return self.max_concurrency if self.max_concurrency > 1 or yields(self.worker) else None


def request_timeout(routes: Iterable[Sequence[Runtime]], default: int) -> int:
    """Returns the timeout of requests in ms, for a service that sets none. Same as in mosectl/src/manifest/timeout.rs.

    If the timeouts that the stages of a route set exceed `default`, it is added to them as time for the queues.
    """
    # The gateway already extends the deadline for stages with connections.
    sums = (sum(round(stage.timeout * 1000) for stage in stages if stage.concurrency is None) for stages in routes)
    longest = max(sums, default=0)
    return default + longest if longest > default else default


def from_text(name: str, value: Any, parse: Callable[[str], float]) -> Any:
    """Converts an argument that is a text such as "30s". Returns other values unchanged."""
    try:
        return parse(value) if isinstance(value, str) else value
    except ValueError as error:
        raise AssertionError(f"{name} must be a number or a valid text: {error}, found {value!r}") from None


def stage_name(name: str | None, default: str) -> str:
    """Returns the name of a stage, after checking it."""
    if name is None:
        return default
    require(
        isinstance(name, str) and name.isprintable() and 0 < len(name.encode()) <= _MAX_NAME_BYTES,
        f"name must be a printable string of 1 to {_MAX_NAME_BYTES} bytes but you give {name!r}",
    )
    return name


def resources(gpus: float | str, gpu_memory: int | str, cpus: float | str, memory: int | str) -> dict[str, int]:
    """Returns the needs of one process as `ResourceRequirements` of crates/types/src/resources.rs."""
    needs = {"gpus": _parts("gpus", gpus, _WHOLE_GPU), "cpus": _parts("cpus", cpus, _WHOLE_CPU)}
    for name, size in (("gpu_memory", gpu_memory), ("memory", memory)):
        needs[name] = from_text(name, size, _native.parse_size)
        require_number(name, needs[name], 0)
    whole, fraction = divmod(needs["gpus"], _WHOLE_GPU)
    require(
        not (whole and fraction) and whole <= _MAX_GPUS,
        f"gpus must be a fraction of one GPU, such as 0.25, or 1 to {_MAX_GPUS} whole GPUs but you give {gpus!r}",
    )
    require(needs["gpus"] > 0 or needs["gpu_memory"] == 0, "gpu_memory needs `gpus`: set the GPUs of each process")
    return needs


def env_for_gpus(env: list[dict[str, str]] | None, num: int, gpus: float | str) -> list[dict[str, str]] | None:
    """Returns the variables of `num` processes. They hide all GPUs if the user has set `gpus` to 0."""
    if gpus is GPUS_NOT_SET or _parts("gpus", gpus, _WHOLE_GPU) > 0:
        return env
    return [{"CUDA_VISIBLE_DEVICES": ""} | variables for variables in env or [{}] * num]


def _parts(name: str, value: float | str, whole: int) -> int:
    """Converts an amount to multiples of `1 / whole`. Rounds down, so that three processes with 1 / 3 fit into 1."""
    if isinstance(value, str):
        return int(from_text(name, value, lambda text: _native.parse_parts(text, whole)))
    require(
        isinstance(value, int | float) and (value == 0 or 1 <= value * whole < 2**32),
        f"{name} must be 0 or a number from {1 / whole} to {2**32 // whole} but you give {value!r}",
    )
    return math.floor(round(value * whole, 6))


def require_concurrency(worker: type[Worker], max_batch_size: int, max_concurrency: int) -> None:
    """Checks that a class can run with these limits."""
    if issubclass(worker, StepWorker):
        require(max_concurrency == 1, "a StepWorker has no max_concurrency: set max_batch_size instead")
        for name in ("start", "step", "end", "can_start"):
            method = getattr(worker, name)
            require(
                not (inspect.iscoroutinefunction(method) or inspect.isasyncgenfunction(method)),
                f"{worker.__name__}.{name} cannot be `async def`: the methods of a StepWorker are synchronous",
            )
    require(max_concurrency == 1 or is_async(worker), "max_concurrency above 1 needs an `async def forward`")
    if yields(worker) or max_concurrency > 1:
        require(max_batch_size == 1, "max_batch_size must be 1 if `forward` yields or max_concurrency is above 1")
        require(
            not issubclass(worker, SSEWorker), "an SSEWorker sends events with `send_stream_event`, not with `yield`"
        )


def require(condition: bool, message: str) -> None:
    """Same as `assert`, but also works with `python -O`. Users of MOSEC may catch the `AssertionError`."""
    if not condition:
        raise AssertionError(message)


def require_number(name: str, value: Any, minimum: int) -> None:
    require(isinstance(value, int), f"{name} must be integer but you give {type(value)}")
    require(value >= minimum, f"{name} must be no less than {minimum}")


def env_of_each(env: Any, num: int) -> list[dict[str, str]] | None:
    """Returns the environment variables of each of `num` processes, after checking them."""
    if env is None:
        return None
    if isinstance(env, Mapping):
        for name, value in env.items():
            is_text = isinstance(name, str) and isinstance(value, str)
            require(is_text, f"env must contain only strings but you give {type(value)} for {name!r}")
        return [dict(env) for _ in range(num)]
    message = "env must be a list of string dictionary"
    require(isinstance(env, Sequence) and not isinstance(env, str | bytes), message)
    require(len(env) == num, "len(env) must equal to num")
    for variables in env:
        require(isinstance(variables, dict), message)
        require(all(isinstance(text, str) for pair in variables.items() for text in pair), message)
    return list(env)
