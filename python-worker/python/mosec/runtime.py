"""Settings of a stage: its worker class, number of processes, batching and limits."""

import contextlib
import inspect
import itertools
import json
import math
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import KW_ONLY, dataclass
from typing import Any

from mosec import _native, _old_names
from mosec._engines.engine import Engine
from mosec._hints import arguments, classes
from mosec._options import settings
from mosec._options import stage as checks
from mosec._options.model_files import ModelFiles, to_repos
from mosec._options.settings import Delivery, Labels, Spread
from mosec._options.stage import CONCURRENCY_NOT_SET, GPUS_NOT_SET, NUM_NOT_SET, Env, from_text, require, require_number
from mosec._responses.complete import mime_of
from mosec._user_code import callees, init_args, source
from mosec.args import Options
from mosec.env import duration
from mosec.worker import SSEWorker, StepWorker, WebSocketWorker, Worker, header_names, is_async, yields

_START_METHODS = ("fork", "spawn")
_BATCHING = ("window", "adaptive")
_WAIT_UNIT = 'max_wait_time is in whole milliseconds: for 0.05 seconds, write 50 or "50ms"'
_TIMEOUT_UNIT = 'timeout is a number of seconds, or a text with a unit such as "500ms"'
# Default of `max_concurrency` for a stage with `calls` or WebSockets, which mostly waits.
_CALLER_CONCURRENCY = 64
# One counter for the whole process, so that stage names are unique across routes.
_stage_numbers = itertools.count(1)


@dataclass(eq=False, repr=False)
class Runtime:
    """One stage: a worker class and how it runs. Several routes can share a stage and its queue.

    `Server.append_worker` describes the settings. Times and sizes that are passed as texts become numbers.
    """

    # A new setting has the name of its key in manifests, and is also a parameter of `append_worker`.
    worker: type[Worker]
    num: int = NUM_NOT_SET
    max_batch_size: int = 1
    max_wait_time: int | str = 0
    timeout: float | str = 0.0
    #: Accepted for compatibility with MOSEC. Processes are always spawned.
    start_method: str = "spawn"
    env: Env | None = None
    batching: str = "window"
    max_requests: int = 0
    max_memory: int | str = 0
    max_concurrency: int = CONCURRENCY_NOT_SET
    _: KW_ONLY
    name: str | None = None
    args: Mapping[str, Any] | None = None
    calls: "Mapping[str, Runtime | Engine] | None" = None
    gpus: float | str = GPUS_NOT_SET
    gpu_memory: int | str = 0
    cpus: float | str = 0
    memory: int | str = 0
    start_timeout: float | str | None = None
    model_files: ModelFiles | None = None
    replicas: int | None = None
    max_replicas: int | None = None
    target_load: str | None = None
    node_selector: Labels | None = None
    spread: Spread | Sequence[Spread] | None = None
    anti_affinity: str | Sequence[str] | None = None
    attempts: int | None = None
    delivery: Delivery | None = None
    max_wait: str | None = None
    preload: bool | None = None
    affinity: str | None = None
    private_directory: bool | None = None
    fair_keys: bool | None = None
    queue_timeout: str | None = None

    def __post_init__(self) -> None:
        self.max_wait_time = from_text("maximum wait time", self.max_wait_time, duration)
        self.timeout = timeout = from_text("forward timeout", self.timeout, _native.parse_time)
        self.max_memory = checks.memory_size("max_memory", self.max_memory)
        self.num = checks.replica_count(self.num, self.replicas, "worker number")
        with contextlib.suppress(TypeError, ValueError):  # reported below
            self.batching = _native.parse_choice(self.batching, _BATCHING)
        worker = self.worker
        is_worker = isinstance(worker, type) and issubclass(worker, Worker)
        require(is_worker, "worker must be inherited from mosec.Worker", classes.advice(worker) or classes.DERIVE)
        require_number("maximum batch size", self.max_batch_size, 1)
        require_number("maximum wait time", self.max_wait_time, 0, _WAIT_UNIT)
        require(
            isinstance(timeout, int | float),
            f"forward timeout must be a number but you give {type(timeout)}",
            _TIMEOUT_UNIT,
        )
        require(timeout >= 0, "forward timeout must be no less than 0")
        require(self.start_method in _START_METHODS, f"start method must be one of {set(_START_METHODS)}")
        env = checks.env_of_each(self.env, self.num)
        require(
            self.max_wait is None or not self.max_wait_time,
            f"max_wait_time={self.max_wait_time} and max_wait={self.max_wait!r} are one setting: remove one",
        )
        require(self.batching in _BATCHING, f"batching must be one of {_BATCHING} but you give {self.batching!r}")
        require_number("max_requests", self.max_requests, 0)
        require_number("max_concurrency", self.max_concurrency, 1)
        self.args = init_args.to_json(self.args)
        self.calls = callees.checked(self.calls, self.args, (Runtime, Engine))
        if self.calls:
            callees.check_caller(worker, self.max_batch_size)
        if self.max_concurrency is CONCURRENCY_NOT_SET:
            self.max_concurrency = _CALLER_CONCURRENCY if self.calls or issubclass(worker, WebSocketWorker) else 1
        require_concurrency(worker, self.max_batch_size, self.max_concurrency)
        if self.start_timeout is not None:
            self.start_timeout = checks.seconds("start_timeout", self.start_timeout)
        self.model_files = to_repos(self.model_files)
        self.needs = checks.resources(self.gpus, self.gpu_memory, self.cpus, self.memory)
        arguments.warn_about_units(memory=self.memory, gpu_memory=self.gpu_memory, max_memory=self.max_memory)
        self.env = checks.env_for_gpus(env, self.num, self.gpus)
        init_args.check(worker, [*self.args, *self.calls])
        self.name = checks.stage_name(self.name, f"{worker.__name__}_{next(_stage_numbers)}")
        _read_settings(self)  # reports mistakes at the line that creates the stage

    @property
    def concurrency(self) -> int | None:
        """Number of requests that one process handles at the same time. `None` if it handles batches."""
        if issubclass(self.worker, StepWorker):
            return self.max_batch_size
        return self.max_concurrency if self.max_concurrency > 1 or self.calls or yields(self.worker) else None


def stage_spec(stage: Runtime, options: Options) -> dict[str, Any]:
    """Returns a stage as a `StageSpec` of crates/types/src/spec/stage.rs. `options`: provides defaults."""
    module, name = source.locate(stage.worker)
    mime = mime_of(stage.worker)
    if not isinstance(mime, str):
        raise TypeError(f"expected a string as {name}.resp_mime_type, found {mime!r}")
    # `mosectl` of earlier releases rejects these keys, so they are left out unless they are set.
    new_keys = {
        "args": stage.args and json.dumps(stage.args),
        "model_files": stage.model_files,
        "start_timeout": math.ceil(float(stage.start_timeout or 0) * 1000),
    }
    spec = _read_settings(stage)
    if stage.max_wait is None:
        spec["max_wait"] = stage.max_wait_time or options.wait
    return {
        **spec,
        "module": module,
        "class": name,
        # In whole milliseconds, and at least 1, because a specification with a timeout of zero is invalid.
        "timeout": max(1, _timeout_ms(stage)) if stage.timeout else options.timeout,
        **checks.env_spec(stage.env),
        "mime": mime,
        "streaming": issubclass(stage.worker, SSEWorker),
        "request_headers": header_names(stage.worker),
        "max_memory": stage.max_memory or None,
        "needs": stage.needs,
    } | {key: value for key, value in new_keys.items() if value}


def _read_settings(stage: Runtime) -> dict[str, Any]:
    concurrency = stage.concurrency
    return {"max_concurrency": None, "max_requests": None} | settings.read_stage(
        Runtime,
        stage,
        without=("max_wait_time", "start_method", "args", "calls"),
        worker=settings.ANY_WORKER,
        max_batch_size=1 if concurrency else int(stage.max_batch_size),
        max_concurrency=concurrency,
    )


def request_timeout(routes: Iterable[Sequence[Runtime]], default: int) -> int:
    """Returns the timeout of requests in ms, for a service that sets none. Same as in crates/manifest/src/timeout.rs.

    If the timeouts that the stages of a route set exceed `default`, it is added to them as time for the queues.
    """
    # The gateway already extends the deadline for stages with connections.
    sums = (sum(_timeout_ms(stage) for stage in stages if stage.concurrency is None) for stages in routes)
    longest = max(sums, default=0)
    return default + longest if longest > default else default


def _timeout_ms(stage: Runtime) -> int:
    return round(float(stage.timeout) * 1000)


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
    if issubclass(worker, WebSocketWorker):
        start = f"{worker.__name__} is a WebSocketWorker"
        require(is_async(worker), f"{start}: define its `forward` with `async def`")
        require(max_batch_size == 1, f"{start}: set max_batch_size on a stage in its `calls` instead")
    require(max_concurrency == 1 or is_async(worker), "max_concurrency above 1 needs an `async def forward`")
    if yields(worker) or max_concurrency > 1:
        if worker._mosec_reply is not None:
            require(max_batch_size == 1, "this mixin takes single requests: remove max_batch_size, or use a StepWorker")
        require(max_batch_size == 1, "max_batch_size must be 1 if `forward` yields or max_concurrency is above 1")
        require(
            not issubclass(worker, SSEWorker), "an SSEWorker sends events with `send_stream_event`, not with `yield`"
        )


_old_names.add_to(__name__)
