"""Defines `Server`, which collects the stages and routes of a user's script and serves them on this machine."""

import contextlib
import json
import os
import shutil
import signal
import socket
import sys
import tempfile
import threading
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from typing import TYPE_CHECKING, Any

from mosec import args
from mosec._engines.engine import DEFAULT_HEALTH, Engine
from mosec._modes import debug, dry_run, reload
from mosec._options import http_flags
from mosec._options.keys import parse_key_options
from mosec._requests import typed
from mosec._service import openapi
from mosec._service.daemons import Daemons, Process
from mosec._user_code import main_block, source
from mosec.log import internal_logger
from mosec.response import mime_of
from mosec.runtime import ATTEMPTS, GPUS_NOT_SET, Env, Runtime, env_for_gpus, request_timeout, resources
from mosec.worker import SSEWorker, Worker, header_names

if TYPE_CHECKING:
    from mosec._native import StopHandle

_RESERVED = ("/", "/metrics", "/openapi", "/openapi/metadata.json", "/openapi/swagger", "/openapi/swagger/")
# Same as `METHODS` in crates/types/src/spec/route.rs.
_METHODS = ("GET", "POST", "PUT", "PATCH", "DELETE", "OPTIONS")
# Time in ms for which requests with a connection continue after a signal to stop. Clusters use 10 minutes.
_DRAIN_TIMEOUT = 30_000

#: Interval for checking registered daemons, in seconds.
GUARD_CHECK_INTERVAL = 0.1

# If set, `run` passes the specification to this function instead of serving. `mosec.inspect` sets it.
intercept: Callable[[dict[str, Any]], None] | None = None
# True in worker processes. They also run the script, but must not start a server.
in_worker = False


class Server:
    """A service. Add workers, then call `run`. Reads options from the command line and the environment."""

    def __init__(self, *, requirements: str | os.PathLike[str] | Sequence[str] | None = None) -> None:
        """`requirements`: packages that `mosectl deploy` installs on the nodes. `python server.py` installs nothing.

        It is the path of a requirements file or pyproject.toml, relative to the script, or lines such as ["numpy>=2"].
        """
        self._requirements = _checked_requirements(requirements)
        _open_missing_standard_streams()
        self._options = args.parse_options()
        self._keys = parse_key_options(args.own_arguments())
        self._routes: dict[str, list[Runtime]] = {}
        #: HTTP methods of the routes that list them. Others accept only POST.
        self._methods: dict[str, list[str]] = {}
        #: Routes that need no API key.
        self._public: set[str] = set()
        self._engines: dict[str, Engine] = {}
        self._daemons = Daemons()
        self._stop_handle: StopHandle | None = None
        self._is_stop_requested = False
        if intercept is not None or in_worker:
            return
        if self._options.reload:
            reload.run_in_child()
        if not self._options.dry_run and not args.is_hosted():  # tests use another port
            _check_port(self._options.address, self._options.port)

    def append_worker(
        self,
        worker: type[Worker],
        num: int = 1,
        max_batch_size: int = 1,
        max_wait_time: int | str = 0,
        start_method: str = "spawn",
        env: Env | None = None,
        timeout: float | str = 0,
        route: str | list[str] = "/inference",
        batching: str = "window",
        max_requests: int = 0,
        max_memory: int | str = 0,
        max_concurrency: int = 1,
        methods: Sequence[str] | None = None,
        public: bool = False,
        *,
        name: str | None = None,
        args: Mapping[str, Any] | None = None,
        gpus: float | str = GPUS_NOT_SET,
        gpu_memory: int | str = 0,
        cpus: float | str = 0,
        memory: int | str = 0,
    ) -> None:
        """Appends a stage to each route.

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
        """
        routes = [route] if isinstance(route, str) else list(route)
        stage = Runtime(
            worker,
            num=num,
            max_batch_size=max_batch_size,
            max_wait_time=_at_least_zero(max_wait_time),
            timeout=_at_least_zero(timeout),
            start_method=start_method,
            env=env,
            batching=batching,
            max_requests=max_requests,
            max_memory=max_memory,
            max_concurrency=max_concurrency,
            name=name,
            args=args,
            gpus=gpus,
            gpu_memory=gpu_memory,
            cpus=cpus,
            memory=memory,
        )
        _check_routes(routes)
        self._check_names([stage])
        if methods is not None:
            self._set_methods(dict.fromkeys(routes, methods))
        self._public.update(routes if public else ())
        for path in routes:
            self._routes.setdefault(path, []).append(stage)

    def append_engine(
        self,
        command: str,
        route: str | list[str] = "/v1",
        num: int = 1,
        env: Env | None = None,
        timeout: float | str = 600,
        max_concurrency: int = 256,
        strip: str = "",
        health: str = DEFAULT_HEALTH,
        start_timeout: float | str = 1800,
        affinity: str | None = None,
        public: bool = False,
        *,
        name: str | None = None,
        gpus: float | str = GPUS_NOT_SET,
        gpu_memory: int | str = 0,
        cpus: float | str = 0,
        memory: int | str = 0,
        delivery: str | None = None,
        strict_health: bool | None = None,
        trust_forwarded: bool = False,
        redirect_root: bool = True,
    ) -> None:
        """Serves each route, and all paths below it, with an HTTP server such as vLLM or an ASGI app.

        `command`: starts the server, without a shell. `{socket}` is replaced by the path of the Unix socket on which it
        has to listen, and `{port}` by a port on 127.0.0.1. `num`: number of servers. `env`: environment variables for
        all servers, or a list for each. `timeout`: longest time without data in s. `max_concurrency`: maximum number of
        requests in one server; further ones wait. `strip`: start of the path that the server does not get. `health`:
        path that responds without an error when the server is ready. `start_timeout`: maximum time until then,
        in s. `affinity`: sends requests with the same "prompt", "header:NAME" or "cookie:NAME" to the same server.
        `public`: the routes need no API key, even if the service requires keys. `delivery`: "retry" repeats all
        requests of a server that fails, "at_most_once" none, and the default those for which this is harmless.
        `strict_health`: a 4xx from `health` is an error; the default if you set `health`. `trust_forwarded`: any client
        may send `x-forwarded-*`. `redirect_root`: adds a slash if a browser opens the path `strip`. `append_worker`
        describes the rest.
        """
        routes = [route] if isinstance(route, str) else list(route)
        if "/" in routes:
            raise ValueError("""'/' is reserved: use a prefix, as in route="/app", strip="/app", or list the routes""")
        _check_routes(routes)
        needs = resources(gpus, gpu_memory, cpus, memory)
        engine = Engine(
            command,
            num,
            env,
            timeout,
            max_concurrency,
            strip,
            health,
            start_timeout,
            affinity,
            name,
            needs,
            delivery=delivery,
            strict_health=strict_health,
            trust_forwarded=trust_forwarded,
            redirect_root=redirect_root,
        )
        engine.env = env_for_gpus(engine.env, num, gpus)
        self._check_names([engine])
        for path in routes:
            if path in self._engines or path in self._routes:
                raise ValueError(f"the route {path!r} is already in use")
            self._engines[path] = engine
        self._public.update(routes if public else ())

    def register_runtime(
        self,
        routes: dict[str, list[Runtime]],
        methods: Mapping[str, Sequence[str]] | None = None,
        public: Sequence[str] = (),
    ) -> None:
        """Sets all routes at once. A `Runtime` in several routes is one stage with one queue.

        `methods`: HTTP methods by route. Other routes accept only POST. `public`: routes that need no API key.
        """
        if self._routes:
            raise RuntimeError("`register_runtime` can only be registered to an empty mosec server")
        _check_routes(list(routes))
        for path, stages in routes.items():
            for stage in stages:
                if not isinstance(stage, Runtime):
                    raise TypeError(f"route {path!r}: expected mosec.Runtime objects, found {stage!r}")
            if not stages or len(set(map(id, stages))) != len(stages):
                raise ValueError(f"route {path!r}: expected at least one stage and no duplicates")
        if unknown := [path for path in methods or {} if path not in routes]:
            raise ValueError(f"expected only routes as the keys of `methods`, found {unknown}")
        if unknown := [path for path in public if path not in routes]:
            raise ValueError(f"expected a list of routes as `public`, found {unknown}")
        self._check_names(stage for stages in routes.values() for stage in stages)
        self._public.update(public)
        self._set_methods(methods or {})
        self._routes = {path: list(stages) for path, stages in routes.items()}

    def register_daemon(self, name: str, proc: Process) -> None:
        """Makes the service depend on a process, which is a `subprocess.Popen` or a `multiprocessing.Process`.

        If the process exits, even with status 0, the server ends with an error.
        """
        self._daemons.register(name, proc)

    def run(self) -> None:
        """Serves until SIGTERM or SIGINT, then finishes in-flight requests and returns.

        With `--dry-run`, only sends examples through the service: for each route, the example of its first stage. Ends
        the program with a non-zero status if the service or the dry run fails.

        In another thread than the main one, leaves the signals to the program and serves until `stop` is called.
        """
        self._require_routes()
        if in_worker:
            internal_logger().warning("`run()` does nothing in a worker: put it under `if __name__ == '__main__':`")
            return
        source.export_variables()
        spec = self._spec()
        for warning in main_block.lost_assignments(sys.modules["__main__"], [stage.worker for stage in self._stages()]):
            internal_logger().warning("%s", warning)
        if intercept is not None:
            for name in self._daemons.terminate():
                internal_logger().warning(
                    "daemon %s is not started on the cluster: start it on the nodes yourself", name
                )
            for flag in http_flags.names_in(args.own_arguments()):
                internal_logger().warning("%s has no effect here: pass it to `mosectl up` or `mosec-gateway`", flag)
            if self._requirements:
                spec["source"]["requirements"] = self._requirements
            intercept(spec)
            return
        with _working_directory(self._options) as directory:
            status = self._dry_run(spec, directory) if self._options.dry_run else self._serve_until_stopped(spec)
        if status != 0:
            sys.exit(status)

    def stop(self) -> None:
        """Makes `run` finish in-flight requests and return, also if it starts only after this call. Does not wait."""
        self._is_stop_requested = True
        if (stop_handle := self._stop_handle) is not None:
            stop_handle.stop()

    def _check_names(self, new_stages: Iterable[Runtime | Engine]) -> None:
        stages: dict[str, Runtime | Engine] = {}
        for stage in (*self._stages(), *self._engines.values(), *new_stages):
            if stages.setdefault(stage.name, stage) is not stage:
                raise ValueError(f"the name {stage.name!r} is already used by another stage: choose a different one")

    def _set_methods(self, methods: Mapping[str, Sequence[str]]) -> None:
        checked = {path: _checked_methods(path, names) for path, names in methods.items()}
        for path, names in checked.items():
            if self._methods.get(path, names) != names:
                raise ValueError(f"route {path!r} has the methods {self._methods[path]}, found {names}: list them once")
        self._methods |= checked

    def _require_routes(self) -> None:
        if not (self._routes or self._engines):
            raise AssertionError(
                "no worker registered\nhelp: use `.append_worker(...)` to register at least one worker"
            )

    def _serve_until_stopped(self, spec: dict[str, Any]) -> int:
        from mosec import _native

        stop_handle = self._stop_handle = _native.StopHandle()
        if self._is_stop_requested:
            stop_handle.stop()
        is_main_thread = threading.current_thread() is threading.main_thread()
        # The handlers of a script stay installed after the server has stopped, as in MOSEC, so a signal does not
        # interrupt the clean-up. A notebook needs its own handlers again.
        owns_signals = is_main_thread and not args.is_hosted()
        previous = {
            number: signal.signal(number, lambda number, _frame: stop_handle.stop_after_signal(number))
            for number in ((signal.SIGTERM, signal.SIGINT) if is_main_thread else ())
        }
        try:
            return self._serve(spec, stop_handle, {"ignore_signals": not owns_signals})
        finally:
            self._stop_handle, self._is_stop_requested = None, False
            if not owns_signals:
                for number, handler in previous.items():
                    signal.signal(number, handler or signal.SIG_DFL)

    def _serve(self, spec: dict[str, Any], stop_handle: "StopHandle", process: dict[str, Any]) -> int:
        """`process`: `ProcessOptions` of python-worker/src/embedded/mod.rs."""
        from mosec import _native

        for stage in self._stages():
            if stage.start_method == "fork":
                internal_logger().warning("%s: start_method 'fork' is not supported, using 'spawn'", stage.name)
        stopped = threading.Event()
        self._daemons.watch(stop_handle.stop_with_error, GUARD_CHECK_INTERVAL, stopped)
        try:
            spec = spec | {"drain_timeout": _DRAIN_TIMEOUT}
            config = {"spec": spec, "gateway": self._gateway_options(), "process": process}
            with debug.session(config) if self._options.debugger else contextlib.nullcontext(config) as config:
                return _native.serve(json.dumps(config), stop_handle)
        finally:
            stopped.set()

    def _dry_run(self, spec: dict[str, Any], directory: str) -> int:
        try:
            dry_run.run(spec, self._gateway_options(), directory)
        except dry_run.DryRunError as error:
            internal_logger().error("dry run failed: %s", error)
            return 1
        return 0

    def _gateway_options(self) -> dict[str, Any]:
        """Returns the gateway's options, which are not part of the specification."""
        options = self._options
        return {
            "address": options.address,
            "port": options.port,
            "namespace": options.namespace,
            "log_level": options.log_level,
            "compression": options.compression,
            "forward_grace": options.forward_grace,
            "http_flags": options.http_flags,
            "keys_file": self._keys.file,
        }

    def _stages(self) -> list[Runtime]:
        """Returns all stages without duplicates, in the order of the routes."""
        return list({id(stage): stage for stages in self._routes.values() for stage in stages}.values())

    def _spec(self) -> dict[str, Any]:
        """Returns the service as a `PipelineSpec` of crates/types/src/spec/mod.rs."""
        stages = self._stages()
        for first, *_ in self._routes.values():
            typed.check(first.worker, first.max_batch_size > 1)
        engines = list({id(engine): engine for engine in self._engines.values()}.values())
        indexes = {id(stage): index for index, stage in enumerate([*stages, *engines])}
        routes: list[dict[str, Any]] = [
            {"path": path, "stages": [indexes[id(stage)] for stage in stages]} | self._methods_spec(path)
            for path, stages in self._routes.items()
        ]
        routes += [
            {"path": path, "stages": [indexes[id(engine)]], "strip": engine.strip}
            for path, engine in self._engines.items()
        ]
        timeout = self._options.timeout
        return {
            "name": "local",
            "source": source.describe_main(),
            "stages": [self._stage_spec(stage) for stage in stages] + [engine.spec() for engine in engines],
            "routes": [route | ({"public": True} if route["path"] in self._public else {}) for route in routes],
            "timeout": timeout if self._options.has_timeout else request_timeout(self._routes.values(), timeout),
            "capacity": self._options.capacity,
            "max_request_bytes": self._options.max_request_bytes,
            "keys": "required" if self._keys.are_required else "none",
            "openapi": openapi.generate(self._routes, list(self._engines), self._methods),
        }

    def _methods_spec(self, path: str) -> dict[str, Any]:
        if path in self._methods:
            return {"methods": self._methods[path]}
        # If a route lists its methods, requests without a body also reach the worker, which validates them.
        first = self._routes[path][0]
        return {} if typed.request_type(first.worker, first.max_batch_size > 1) is None else {"methods": ["POST"]}

    def _stage_spec(self, stage: Runtime) -> dict[str, Any]:
        module, name = source.locate(stage.worker)
        mime = mime_of(stage.worker)
        if not isinstance(mime, str):
            raise TypeError(f"expected a string as {name}.resp_mime_type, found {mime!r}")
        return {
            "name": stage.name,
            "module": module,
            "class": name,
            "replicas": int(stage.num),
            "max_batch_size": 1 if stage.concurrency is not None else int(stage.max_batch_size),
            "max_concurrency": stage.concurrency,
            "max_wait": stage.max_wait_time or self._options.wait,
            "batching": stage.batching,
            # In whole milliseconds, and at least 1, because a specification with a timeout of zero is invalid.
            "timeout": max(1, round(stage.timeout * 1000)) if stage.timeout else self._options.timeout,
            "env": stage.env or [],
            "node_selector": {},
            "delivery": "retry",
            "attempts": ATTEMPTS,
            "mime": mime,
            "streaming": issubclass(stage.worker, SSEWorker),
            "request_headers": header_names(stage.worker),
            "max_requests": stage.max_requests or None,
            "max_memory": stage.max_memory or None,
            "needs": stage.needs,
        } | ({"args": json.dumps(stage.args)} if stage.args else {})


def _checked_requirements(requirements: Any) -> str | list[str]:
    """Returns the path of a requirements file, or its lines."""
    if isinstance(requirements, str | os.PathLike):
        return os.fsdecode(requirements)
    if requirements is None:
        return []
    if not isinstance(requirements, Sequence) or not all(isinstance(line, str) for line in requirements):
        raise TypeError(f'expected a file or a list such as ["numpy>=2"] as requirements, found {requirements!r}')
    return list(requirements)


def _open_missing_standard_streams() -> None:
    """Opens `/dev/null` for missing standard streams. Otherwise the next file or socket would become one of them."""
    for number in range(3):
        try:
            os.fstat(number)
        except OSError:
            os.open(os.devnull, os.O_RDWR)  # uses the lowest free number


@contextlib.contextmanager
def _working_directory(options: args.Options) -> Iterator[str]:
    """Provides the directory of `--path`. If it does not exist, creates it and removes it at the end.

    Without `--path`, provides a temporary directory for dry runs, and an empty string otherwise.
    """
    if options.path is None:
        directory = tempfile.TemporaryDirectory(prefix="mosec_") if options.dry_run else contextlib.nullcontext("")
        with directory as path:
            yield path
        return
    is_new = not os.path.isdir(options.path)
    os.makedirs(options.path, exist_ok=True)
    try:
        yield options.path
    finally:
        if is_new:
            shutil.rmtree(options.path, ignore_errors=True)


def _at_least_zero(value: Any) -> Any:
    """Replaces negative numbers by zero, which means the default. `Runtime` rejects values that are not numbers."""
    return 0 if isinstance(value, int | float) and value < 0 else value


def _check_routes(paths: list[str]) -> None:
    if not paths:
        raise ValueError("expected at least one route")
    if len(set(paths)) != len(paths):
        raise ValueError(f"expected each route once, found {paths}")
    for path in paths:
        if path in _RESERVED:
            raise ValueError(f"'{path}' is reserved, try another one")
        if not isinstance(path, str) or not path.startswith("/") or any(character in path for character in "{}?#"):
            raise ValueError(f"expected a route that starts with '/' and has no '{{', '}}', '?' or '#', found {path!r}")


def _checked_methods(path: str, methods: Sequence[str]) -> list[str]:
    """Returns the methods of a route in upper case, in a fixed order and without HEAD, which GET includes."""
    names = {str(method).strip().upper() for method in (methods.split(",") if isinstance(methods, str) else methods)}
    if "GET" in names:
        names.discard("HEAD")
    if not names or not names.issubset(_METHODS):
        raise ValueError(f"route {path!r}: expected a list of {', '.join(_METHODS)} as methods, found {methods!r}")
    return [method for method in _METHODS if method in names]


def _check_port(address: str, port: int) -> None:
    """Checks that the address is valid and the port is free before models are loaded, which can take long."""
    try:
        addresses = socket.getaddrinfo(address, port, type=socket.SOCK_STREAM)
    except OSError as error:
        raise RuntimeError(f"`--address {address}` cannot be resolved: {error}") from error
    if port == 0:
        return
    family, kind, protocol, _, target = addresses[0]
    with socket.socket(family, kind, protocol) as probe:
        probe.settimeout(1)
        if probe.connect_ex(target) == 0:
            raise RuntimeError(f"{address}:{port} is in use. Please change to a free one (use `--port`).")
