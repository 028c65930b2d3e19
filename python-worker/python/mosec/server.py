"""Defines `Server`, which collects the stages and routes of a user's script and serves them on this machine."""

import contextlib
import json
import os
import sys
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Any, Literal

from mosec import _native, _old_names, args
from mosec._engines.engine import DEFAULT_CONCURRENCY, DEFAULT_HEALTH, Engine
from mosec._hints.arguments import explain_wrong_arguments
from mosec._modes import debug, dry_run, reload
from mosec._options import http_flags, job_flags
from mosec._options.keys import parse_key_options
from mosec._options.model_files import ModelFiles
from mosec._options.settings import Delivery, Jobs, Labels, Rollout, Spread
from mosec._options.stage import CONCURRENCY_NOT_SET, GPUS_NOT_SET, NUM_NOT_SET, Env, select
from mosec._service import set_up
from mosec._service.daemons import Daemons, Process
from mosec._service.pipeline import PipelineSettings
from mosec._service.routes import Routes, to_paths
from mosec._user_code import class_check, source
from mosec.log import internal_logger
from mosec.runtime import Runtime
from mosec.worker import Worker

_GATEWAY_OPTIONS = ("address", "port", "namespace", "log_level", "compression", "forward_grace", "http_flags")
# Time in ms for which requests with a connection continue after a signal to stop. Clusters use 10 minutes.
_DRAIN_TIMEOUT = 30_000
# Default of `--job-drain`. It is short, because Ctrl-C and `--reload` wait for it.
_JOB_DRAIN = "3s"

#: Interval for checking registered daemons, in seconds.
GUARD_CHECK_INTERVAL = 0.1

# If set, `run` passes the specification to this function instead of serving. `mosec.inspect` sets it.
intercept: Callable[[dict[str, Any]], None] | None = None
# True in worker processes. They also run the script, but must not start a server.
in_worker = False


class Server:
    """A service. Add workers, then call `run`. Reads options from the command line and the environment."""

    @explain_wrong_arguments
    def __init__(
        self,
        *,
        pipeline: str | None = None,
        source: str | os.PathLike[str] | None = None,
        python: str | os.PathLike[str] | None = None,
        conda: str | os.PathLike[str] | Sequence[str] | None = None,
        requirements: str | os.PathLike[str] | Sequence[str] | None = None,
        timeout: str | None = None,
        capacity: int | None = None,
        max_request_size: int | str | None = None,
        drain_timeout: str | None = None,
        idle_timeout: str | None = None,
        max_start_wait: str | None = None,
        priority: int | None = None,
        keys: Literal["required", "none"] | None = None,
        rollout: Rollout | None = None,
    ) -> None:
        """Takes the top-level keys of a manifest. Times need a unit, as in "30s". Paths are relative to the script.

        `timeout`, `capacity`, `max_request_size`: defaults of the flags with these names. `drain_timeout`: time for
        which open streams continue when their process stops. `keys`: whether requests need an API key.

        The others apply only to a cluster. `pipeline`: name of the service. `source`: directory to upload. `python`:
        interpreter on the nodes. `requirements`: packages to install, as a file or as lines such as ["numpy>=2"].
        `conda`: system packages and the Python version, as a file or as a list such as ["python=3.13", "ffmpeg"].
        `idle_timeout`: time without requests after which all processes stop. `max_start_wait`: time that a request then
        waits for their start. `priority`: a higher number gets scarce resources first. `rollout`: steps of an update.
        """
        given = {name: value for name, value in locals().items() if name != "self"}
        self._pipeline_settings = PipelineSettings(given)
        set_up.open_missing_standard_streams()
        self._options = args.parse_options()
        self._keys = parse_key_options(args.own_arguments())
        self._routes = Routes()
        self._daemons = Daemons()
        self._stop_handle: _native.StopHandle | None = None
        self._is_stop_requested = False
        if intercept is not None or in_worker:
            return
        if self._options.reload:
            reload.run_in_child()
        # Tests use another port, so only `run` checks theirs.
        if not self._options.dry_run and not set_up.may_be_test():
            set_up.check_port(self._options.address, self._options.port)

    @explain_wrong_arguments
    def append_worker(
        self,
        worker: type[Worker],
        num: int = NUM_NOT_SET,
        max_batch_size: int = 1,
        max_wait_time: int | str = 0,
        start_method: str = "spawn",
        env: Env | None = None,
        timeout: float | str = 0,
        route: str | list[str] | None = "/inference",
        batching: str = "window",
        max_requests: int = 0,
        max_memory: int | str = 0,
        max_concurrency: int = CONCURRENCY_NOT_SET,
        methods: Sequence[str] | None = None,
        public: bool = False,
        *,
        models: str | Sequence[str] = (),
        name: str | None = None,
        args: Mapping[str, Any] | None = None,
        calls: Mapping[str, Runtime | Engine] | None = None,
        gpus: float | str = GPUS_NOT_SET,
        gpu_memory: int | str = 0,
        cpus: float | str = 0,
        memory: int | str = 0,
        start_timeout: float | str | None = None,
        model_files: ModelFiles | None = None,
        replicas: int | None = None,
        max_replicas: int | None = None,
        target_load: str | None = None,
        node_selector: Labels | None = None,
        spread: Spread | Sequence[Spread] | None = None,
        anti_affinity: str | Sequence[str] | None = None,
        attempts: int | None = None,
        delivery: Delivery | None = None,
        max_wait: str | None = None,
        preload: bool | None = None,
        affinity: str | None = None,
        jobs: bool | Jobs = False,
        protocol: str | None = None,
        private_directory: bool | None = None,
        fair_keys: bool | None = None,
        queue_timeout: str | None = None,
    ) -> Runtime:
        """Appends a stage to each route, and returns it.

        `worker`: a subclass of `Worker` at the top level of its module. `route`: path of the URL, or a list of paths
        that share the stage. `max_batch_size`: maximum number of requests in one call of `forward`; with 1, it gets an
        item instead of a list. `start_method`: "fork" is accepted, but behaves like "spawn".

        `num`: number of processes. `max_wait_time`: maximum time in ms that a batch waits for more requests; 0 uses
        `--wait`. `timeout`: maximum time of `forward` in s; 0 uses `--timeout`. `env`: environment variables for all
        processes, or a list for each. `batching`: "window", or "adaptive" to send a batch immediately if a process is
        idle. `max_requests`, `max_memory` (bytes): a process that reaches one of these limits is replaced; 0 means no
        limit. `max_concurrency`: number of requests that an async `forward` of one process handles at the same time.
        `methods`: HTTP methods of the routes, by default only POST. It is enough to list them for one of the stages.
        `public`: the routes need no API key, even if the service requires keys. Times and sizes may also be texts with
        a unit, such as "30s" or "2GiB".

        `name`: name of the stage in logs, metrics and commands. `args`: keyword arguments for `__init__` of the worker,
        as JSON values. `gpus`, `gpu_memory`, `cpus`, `memory`: resources of each process. A cluster reserves them, and
        `python server.py` also runs without them. If you pass `gpus=0`, the processes see no GPU.
        `start_timeout`: time in s after which a process that is not ready is killed. Values in `env` may be `Secret`s.
        `model_files`: repositories on the Hugging Face Hub that a cluster pins and downloads, as in a manifest.
        `preload`: import the module once and fork the processes from there, so that later starts are fast.
        `affinity`: in a first stage, sends requests with the same "header:NAME", "cookie:NAME" or "model" to the same
        process, so that it can keep their model loaded. `private_directory`: each process runs in its own copy of the
        service's directory, so that it can use files with fixed names. `fair_keys`: a free place goes to the waiting
        API key with the fewest open requests, instead of the oldest request. `queue_timeout` (such as "300ms"): a
        request that has waited this long for a process gets 429.

        `models`: values of a request's field `model` that select the route. Stages
        with the same path and the same models form one route.

        `jobs`: the routes also accept jobs and bulk work, whose clients fetch the results later. Pass `True`, or
        settings such as `{"keep": "7d", "parallel": 8}`. Their stages then have a default `timeout` of an hour.

        `protocol`: with "open_inference", a worker with `TensorMixin` serves the clients of Triton and KServe over HTTP
        and gRPC. The route must be `/v2/models/NAME`.

        `calls`: stages that an async `forward` can call. `__init__` gets a `Handle` for each, as a keyword argument.
        `max_concurrency` is then 64 by default. A stage with `route=None` only gets such calls.

        `replicas`, `max_wait` (such as "5ms"): the names of `num` and `max_wait_time` in manifests. `delivery`,
        `attempts`: whether and how often a request runs if its process fails. The others apply only to a cluster.
        `max_replicas`: the stage grows up to this number, so that each process has `target_load`, such as "70%".
        `node_selector`: labels that nodes need. `spread`: labels over whose values the processes are spread.
        `anti_affinity`: names of stages that must run on other nodes.
        """
        paths = to_paths(route)
        max_wait_time, timeout = _at_least_zero(max_wait_time), _at_least_zero(timeout)
        stage = Runtime(**select(Runtime, locals()))
        self._routes.append_worker(stage, paths, models, methods, public)
        self._routes.set_jobs(paths, models, jobs)
        self._routes.set_protocol(paths, protocol)
        return stage

    @explain_wrong_arguments
    def append_engine(
        self,
        command: str = "",
        route: str | list[str] | None = "/v1",
        num: int = NUM_NOT_SET,
        env: Env | None = None,
        timeout: float | str = 600,
        max_concurrency: int = DEFAULT_CONCURRENCY,
        strip: str = "",
        health: str = DEFAULT_HEALTH,
        start_timeout: float | str = 1800,
        affinity: str | None = None,
        public: bool = False,
        *,
        models: str | Sequence[str] = (),
        name: str | None = None,
        gpus: float | str = GPUS_NOT_SET,
        gpu_memory: int | str = 0,
        cpus: float | str = 0,
        memory: int | str = 0,
        delivery: str | None = None,
        strict_health: bool | None = None,
        trust_forwarded: bool = False,
        redirect_root: bool = True,
        model_files: ModelFiles | None = None,
        include_usage: bool = False,
        sticky_responses: bool = False,
        sessions: str | None = None,
        host: str | None = None,
        host_header: str | None = None,
        replicas: int | None = None,
        max_replicas: int | None = None,
        target_load: str | None = None,
        node_selector: Labels | None = None,
        spread: Spread | Sequence[Spread] | None = None,
        anti_affinity: str | Sequence[str] | None = None,
        attempts: int | None = None,
        max_requests: int = 0,
        max_memory: int | str = 0,
        jobs: bool | Jobs = False,
        private_directory: bool | None = None,
        health_contains: str | Sequence[str] | None = None,
        busy_status: int | None = None,
        image: str | None = None,
        port: int | None = None,
        image_secret: str | None = None,
        fair_keys: bool | None = None,
        nodes: int | None = None,
        other_nodes: str | None = None,
        queue_timeout: str | None = None,
    ) -> Engine:
        """Serves each route and all paths below it with an HTTP server such as vLLM or an ASGI app. Returns the stage.

        `command`: starts the server, without a shell. `{socket}` is replaced by the path of the Unix socket on which it
        has to listen, and `{port}` by a port on 127.0.0.1. `num`: number of servers. `env`: environment variables for
        all servers, or a list for each. `timeout`: longest time without data in s. `max_concurrency`: maximum number of
        requests in one server; further ones wait. `strip`: start of the path that the server does not get. `health`:
        path that responds without an error when the server is ready. `start_timeout`: maximum time until then,
        in s. `affinity`: sends requests with the same "prefix", "prompt", "header:NAME" or "cookie:NAME" to one server.
        `public`: the routes need no API key, even if the service requires keys. `delivery`: "retry" repeats all
        requests of a server that fails, "at_most_once" none, and the default those for which this is harmless.
        `strict_health`: a 4xx from `health` is an error; the default if you set `health`. `trust_forwarded`: any client
        may send `x-forwarded-*`. `redirect_root`: adds a slash if a browser opens the path `strip`. `include_usage`:
        counts the tokens of all streams. `sticky_responses`: sends `previous_response_id` to the server that has the
        response. `sessions`: keeps each session on its server, by a "cookie" of the gateway, or by the server's ID in
        "header:NAME" or "field:NAME". `health_contains`: text that the response from `health` must have, or a list of
        alternatives. `busy_status`: status with which the server refuses a request before any work, so that it is sent
        again. `host`: on a cluster, the routes get only the requests for this host name.
        `host_header`: name that the server gets as `Host`, such as "localhost".
        `append_worker` describes the rest.

        `image`: runs the server in a container of Docker or Podman, and `command` then has the arguments after the
        image. `port`: its port inside the container, by default the only one that the image exposes. `image_secret`:
        name of a secret with "USER:PASSWORD" for the registry.

        `nodes`: on a cluster, each replica runs on this many nodes, and `command` may contain `{rank}`, `{leader}` and
        `{leader_port}`. `other_nodes`: the command for all ranks except 0.
        """
        paths = to_paths(route, is_engine=True)
        engine = Engine(**select(Engine, locals()))
        self._routes.append_engine(engine, paths, models, public, host)
        self._routes.set_jobs(paths, models, jobs, host)
        return engine

    def append_route(
        self,
        path: str,
        stages: Sequence[Runtime | Engine],
        *,
        host: str | None = None,
        strip: str = "",
        methods: Sequence[str] | None = None,
        public: bool = False,
        models: str | Sequence[str] = (),
        jobs: bool | Jobs = False,
        timeout: float | str | None = None,
        protocol: str | None = None,
    ) -> None:
        """Adds a route as in a manifest. Use this if routes share a stage, but differ in their settings.

        `stages`: `Runtime`s or results of `append_worker`, or one result of `append_engine`. These describe the rest.
        `timeout`: maximum wait in s for the response, and then for each part of a stream. It replaces `--timeout` for
        this route, and also limits callers and engines. Each stage keeps its own timeout, and jobs ignore it.
        `host`: on a cluster, the route gets only the requests for this host name.
        """
        self._routes.append_route(path, stages, strip, methods, public, models, timeout, host)
        self._routes.set_jobs([path], models, jobs, host)
        self._routes.set_protocol([path], protocol, host)

    def register_runtime(
        self,
        routes: dict[str, list[Runtime]],
        methods: Mapping[str, Sequence[str]] | None = None,
        public: Sequence[str] = (),
        *,
        jobs: Sequence[str] | Mapping[str, bool | Jobs] = (),
    ) -> None:
        """Sets all routes at once. A `Runtime` in several routes is one stage with one queue.

        `methods`: HTTP methods by route. Other routes accept only POST. `public`: routes that need no API key.
        `jobs`: routes that accept jobs, or their settings by route.
        """
        self._routes.register(routes, methods or {}, public)
        self._routes.register_jobs(jobs)

    def register_daemon(self, name: str, proc: Process) -> None:
        """Makes the service depend on a process, which is a `subprocess.Popen` or a `multiprocessing.Process`.

        If the process exits, even with status 0, the server ends with an error.
        """
        self._daemons.register(name, proc)

    @explain_wrong_arguments
    def run(self) -> None:
        """Serves until SIGTERM or SIGINT, then finishes in-flight requests and returns.

        With `--dry-run`, only sends examples through the service: for each route, the example of its first stage. Ends
        the program with a non-zero status if the service or the dry run fails. Raises `RuntimeError` if the address is
        invalid or the port is in use.

        In another thread than the main one, leaves the signals to the program and serves until `stop` is called.
        """
        self._routes.require_any()
        if in_worker:
            internal_logger().warning("`run()` does nothing in a worker: put it under `if __name__ == '__main__':`")
            return
        from mosec._user_code import main_block  # would delay the start of every worker

        source.export_variables()
        spec = self._spec()
        workers = [stage.worker for stage in self._routes.stages()]
        for warning in main_block.lost_assignments(sys.modules["__main__"], workers):
            internal_logger().warning("%s", warning)
        if intercept is not None:
            self._pass_to_deployment(spec, intercept)
            return
        if not self._options.dry_run:
            if self._pipeline_settings.requires_keys and not self._keys.are_required:
                raise RuntimeError('the service has keys="required", but no keys: pass --keys-file, or set MOSEC_KEYS')
            set_up.check_port(self._options.address, self._options.port)
        with set_up.working_directory(self._options) as directory:
            status = self._dry_run(spec, directory) if self._options.dry_run else self._serve_until_stopped(spec)
        if status != 0:
            sys.exit(status)

    def stop(self) -> None:
        """Makes `run` finish in-flight requests and return, also if it starts only after this call. Does not wait."""
        self._is_stop_requested = True
        if (stop_handle := self._stop_handle) is not None:
            stop_handle.stop()

    def _spec(self) -> dict[str, Any]:
        settings = self._pipeline_settings
        spec = self._routes.spec(settings.complete(self._options), self._keys.are_required) | settings.spec()
        spec["source"]["argv"] = self._worker_arguments(spec["source"]["argv"])
        return spec

    def _worker_arguments(self, argv: list[str]) -> list[str]:
        return job_flags.without_store(argv) if self._routes.jobs else argv

    def _job_flags(self, argv: list[str]) -> job_flags.JobFlags:
        return job_flags.from_arguments(argv) if self._routes.jobs else {}

    @contextlib.contextmanager
    def _job_arguments(self) -> Iterator[list[str]]:
        """Provides the gateway's flags for jobs, with the defaults of a script."""
        if not self._routes.jobs:
            yield []
            return
        from mosec._service import job_store  # would delay the start of every worker

        flags = {"job-drain": [_JOB_DRAIN]} | job_flags.from_environment() | self._job_flags(args.own_arguments())
        with contextlib.ExitStack() as stack:
            if "job-store" not in flags:
                default = job_store.reserve_default(self._options.address, self._options.port)
                flags["job-store"] = [stack.enter_context(default)]
            yield job_flags.to_arguments(flags)

    def _pass_to_deployment(self, spec: dict[str, Any], receive: Callable[[dict[str, Any]], None]) -> None:
        logger = internal_logger()
        for name in self._daemons.terminate():
            logger.warning("daemon %s is not started on the cluster: start it on the nodes yourself", name)
        argv = args.own_arguments()
        for flag in http_flags.names_in(argv) + [f"--{name}" for name in self._job_flags(argv)]:
            logger.warning("%s has no effect here: pass it to `mosectl up` or `mosec-gateway`", flag)
        self._pipeline_settings.add_for_deployment(spec)
        receive(spec)

    def _serve_until_stopped(self, spec: dict[str, Any]) -> int:
        stop_handle = self._stop_handle = _native.StopHandle()
        if self._is_stop_requested:
            stop_handle.stop()
        with self._job_arguments() as for_jobs, set_up.stop_after_signals(stop_handle) as owns_signals:
            process = {"ignore_signals": not owns_signals, "ends_streams": self._options.reload, "job_flags": for_jobs}
            try:
                return self._serve(spec, stop_handle, process)
            finally:
                self._stop_handle, self._is_stop_requested = None, False

    def _serve(self, spec: dict[str, Any], stop_handle: _native.StopHandle, process: dict[str, Any]) -> int:
        """`process`: `ProcessOptions` of python-worker/src/embedded/mod.rs."""
        stages = list(spec["stages"])
        for index, stage in enumerate(self._routes.stages()):
            marks = class_check.advice_variables(stage.worker, stages[index])
            stages[index] = source.add_variables(stages[index], class_check.imported_variables(stage.worker) | marks)
            if stage.start_method == "fork":
                internal_logger().warning("%s: start_method 'fork' is not supported, using 'spawn'", stage.name)
        spec = {"drain_timeout": _DRAIN_TIMEOUT} | spec | {"stages": stages}
        if not self._routes.may_stream():
            process = process | {"ends_streams": False}  # timeouts end all requests
        config = {"spec": spec, "gateway": self._gateway_options(), "process": process}
        with (
            self._daemons.watching(stop_handle.stop_with_error, GUARD_CHECK_INTERVAL),
            debug.session(config) if self._options.debugger else contextlib.nullcontext(config) as config,
        ):
            return _native.serve(json.dumps(config), stop_handle)

    def _dry_run(self, spec: dict[str, Any], directory: str) -> int:
        try:
            dry_run.run(spec, self._gateway_options(), directory)
        except dry_run.DryRunError as error:
            internal_logger().error("dry run failed: %s", error)
            return 1
        return 0

    def _gateway_options(self) -> dict[str, Any]:
        """Returns the gateway's options, which are not part of the specification."""
        return {name: getattr(self._options, name) for name in _GATEWAY_OPTIONS} | {"keys_file": self._keys.file}


def _at_least_zero(value: Any) -> Any:
    """Replaces negative numbers by zero, which means the default. `Runtime` rejects values that are not numbers."""
    return 0 if isinstance(value, int | float) and value < 0 else value


_old_names.add_to(__name__)
