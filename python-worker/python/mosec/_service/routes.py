"""Collects and checks the routes of a service, and describes the service for the gateway and the agent."""

from collections.abc import Iterable, Mapping, Sequence
from typing import Any, NamedTuple

from mosec import _native
from mosec._engines.engine import Engine
from mosec._options import settings
from mosec._options.stage import seconds
from mosec._requests import signatures, typed
from mosec._service import calls
from mosec._user_code import source
from mosec.args import Options
from mosec.log import internal_logger
from mosec.runtime import Runtime, request_timeout, stage_spec
from mosec.worker import SSEWorker, sends_parts

_RESERVED = ("/", "/metrics", "/openapi", "/openapi/metadata.json", "/openapi/swagger", "/openapi/swagger/")
# Same as `METHODS` in crates/types/src/spec/route.rs.
_METHODS = ("GET", "POST", "PUT", "PATCH", "DELETE", "OPTIONS")
# Default timeout in ms of the stages that jobs need. Same as in crates/manifest/src/timeout.rs.
_JOB_TIMEOUT = 3_600_000


class Route(NamedTuple):
    """Identifies a route. Routes with different models or hosts may share a path."""

    path: str
    models: tuple[str, ...] = ()
    host: str | None = None


class Routes:
    """The stages of each route."""

    def __init__(self) -> None:
        self.workers: dict[Route, list[Runtime]] = {}
        self.engines: dict[Route, Engine] = {}
        #: HTTP methods of the routes that list them. Others accept only POST.
        self._methods: dict[Route, list[str]] = {}
        #: Routes that need no API key.
        self._public: set[Route] = set()
        #: `JobSpec` of each route that accepts jobs.
        self.jobs: dict[Route, dict[str, Any]] = {}
        #: The protocol of each host and path that has one.
        self.protocols: dict[tuple[str | None, str], str] = {}
        #: In ms. Zero if the route has no timeout of its own.
        self._timeouts: dict[Route, int] = {}
        #: `strip` of each route with an engine.
        self._strip: dict[Route, str] = {}
        #: Stages with `route=None`.
        self._unrouted: list[calls.Stage] = []

    def append_worker(
        self,
        stage: Runtime,
        paths: list[str],
        models: str | Sequence[str],
        methods: Sequence[str] | None,
        public: bool,
        host: str | None = None,
    ) -> None:
        """`paths`: the result of `to_paths`."""
        self._check_names([stage])
        if not paths:
            self._add_unrouted(stage, models=models, methods=methods, public=public)
        routes = self._routes_of(paths, models, host)
        for route in routes:
            calls.check_route(route.path, [*self.workers.get(route, ()), stage])
        if methods is not None:
            self._set_methods(dict.fromkeys(routes, methods))
        self._public.update(routes if public else ())
        for route in routes:
            self.workers.setdefault(route, []).append(stage)

    def append_engine(
        self, engine: Engine, paths: list[str], models: str | Sequence[str], public: bool, host: str | None = None
    ) -> None:
        """`paths`: the result of `to_paths`."""
        self._check_names([engine])
        if not paths:
            self._add_unrouted(engine, models=models, strip=engine.strip, public=public, host=host)
        routes = self._routes_of(paths, models, host)
        for route in routes:
            self._check_free(route)
            self.engines[route], self._strip[route] = engine, engine.strip
        self._public.update(routes if public else ())

    def append_route(
        self,
        path: str,
        stages: Sequence[calls.Stage],
        strip: str,
        methods: Sequence[str] | None,
        public: bool,
        models: str | Sequence[str],
        timeout: float | str | None,
        host: str | None,
    ) -> None:
        millis = 0 if timeout is None else max(1, round(1000 * seconds(f"timeout of route {path!r}", timeout)))
        is_engine = isinstance(stages, list | tuple) and any(isinstance(stage, Engine) for stage in stages)
        [route] = self._routes_of(to_paths([path], is_engine), models, host)
        self._check_free(route)
        if not isinstance(stages, list | tuple):
            raise TypeError(f"route {path!r}: expected a list of stages, found {stages!r}")
        if not isinstance(strip, str) or not isinstance(public, bool):
            raise TypeError(
                f"route {path!r}: expected a text as strip and a bool as public, found {strip!r}, {public!r}"
            )
        if engine := next((stage for stage in stages if isinstance(stage, Engine)), None):
            if len(stages) > 1 or methods is not None:
                raise ValueError(f"route {path!r}: an engine gets all requests: remove other stages and `methods`")
            self.append_engine(engine, [path], models, public, host)
            self._strip[route] = strip
        elif strip:
            raise ValueError(f"route {path!r}: `strip` only applies to routes with an engine: remove it")
        else:
            for stage in _checked_workers(path, stages):
                self.append_worker(stage, [path], models, methods, public, host)
        self._timeouts[route] = millis

    def register(
        self, routes: dict[str, list[Runtime]], methods: Mapping[str, Sequence[str]], public: Sequence[str]
    ) -> None:
        if self.workers:
            raise RuntimeError("`register_runtime` can only be registered to an empty mosec server")
        _check_paths(list(routes))
        routes = {path: _checked_workers(path, stages) for path, stages in routes.items()}
        if unknown := [path for path in methods if path not in routes]:
            raise ValueError(f"expected only routes as the keys of `methods`, found {unknown}")
        if unknown := [path for path in public if path not in routes]:
            raise ValueError(f"expected a list of routes as `public`, found {unknown}")
        self._check_names(stage for stages in routes.values() for stage in stages)
        self._public.update(map(Route, public))
        self._set_methods({Route(path): names for path, names in methods.items()})
        self.workers = {Route(path): stages for path, stages in routes.items()}

    def set_jobs(
        self, paths: list[str], models: str | Sequence[str], jobs: bool | settings.Jobs, host: str | None = None
    ) -> None:
        """Lets routes accept jobs. `False` keeps the setting of another stage, and `True` keeps its details."""
        if not paths and jobs not in (False, None):
            raise ValueError("`jobs` is a setting of a route, but the stage has `route=None`: set it for its caller")
        for route in self._routes_of(paths, models, host):
            if (spec := settings.read_jobs(route.path, jobs)) is None:
                continue
            if (known := self.jobs.get(route)) and spec and known != spec:
                raise ValueError(f"route {route.path!r} has other settings for `jobs` than {jobs}: list them once")
            self.jobs[route] = known or spec

    def set_protocol(self, paths: list[str], protocol: str | None, host: str | None = None) -> None:
        """`validate` in crates/types/src/spec checks the routes later."""
        if protocol is None:
            return
        if not paths:
            raise ValueError("`protocol` is a setting of a route, but the stage has `route=None`: remove it")
        addresses = [(_normalize_host(host), path) for path in paths]
        try:
            self.protocols |= dict.fromkeys(addresses, _native.parse_choice(str(protocol), ("open_inference",)))
        except ValueError as error:
            raise ValueError(f"route {paths[0]!r}: {error} as `protocol`, found {protocol!r}") from None

    def register_jobs(self, jobs: Sequence[str] | Mapping[str, bool | settings.Jobs]) -> None:
        """`jobs`: routes of `register`."""
        if not isinstance(jobs, Iterable) or any(Route(path) not in self.workers for path in jobs):
            paths = [route.path for route in self.workers]
            raise ValueError(f"expected routes as `jobs`, such as {paths}, found {jobs!r}")
        for path in jobs:
            self.set_jobs([path], (), jobs[path] if isinstance(jobs, Mapping) else True)

    def require_any(self) -> None:
        used = self._used_stages()
        if unused := [stage.name for stage in self._unrouted if stage not in used]:
            raise ValueError(f"no request can reach the stage {unused[-1]!r}: give it a route, or add it to `calls`")
        if not (self.workers or self.engines):
            raise AssertionError(
                "no worker registered\nhelp: use `.append_worker(...)` to register at least one worker"
            )

    def stages(self) -> list[Runtime]:
        """Returns all stages with workers without duplicates, in the order of the routes. Called stages follow."""
        return [stage for stage in self._used_stages() if isinstance(stage, Runtime)]

    def may_stream(self) -> bool:
        """Returns whether any stage can send a response that never ends."""
        return any(
            isinstance(stage, Engine) or issubclass(stage.worker, SSEWorker) or sends_parts(stage.worker)
            for stage in self._used_stages()
        )

    def spec(self, options: Options, requires_keys: bool) -> dict[str, Any]:
        """Returns the service as a `PipelineSpec` of crates/types/src/spec/mod.rs."""
        stages, engines = self.stages(), [stage for stage in self._used_stages() if isinstance(stage, Engine)]
        for first, *_ in self.workers.values():
            typed.check(first.worker, first.max_batch_size > 1)
        self._warn_about_default_paths()
        indexes = {id(stage): index for index, stage in enumerate([*stages, *engines])}
        routes: list[dict[str, Any]] = [
            self._route_spec(route) | {"stages": [indexes[id(stage)] for stage in stages]} | self._methods_spec(route)
            for route, stages in self.workers.items()
        ]
        for each in routes:
            signatures.check_protocol(stages[each["stages"][0]].worker, each)
        routes += [
            self._route_spec(route) | {"stages": [indexes[id(engine)]], "strip": self._strip[route]}
            for route, engine in self.engines.items()
        ]
        specs = [stage_spec(stage, options) for stage in stages] + [engine.spec() for engine in engines]
        for stage in calls.with_callees(stage for route in self.jobs for stage in self.workers.get(route, ())):
            if not stage.timeout:
                specs[indexes[id(stage)]]["timeout"] = max(options.timeout, _JOB_TIMEOUT)
        calls.add_to_specs([*stages, *engines], specs)
        if any(stage.anti_affinity is not None for stage in self._used_stages()):
            for spec, others in zip(specs, settings.read_anti_affinity([*stages, *engines]), strict=True):
                spec["anti_affinity"] = others
        timeout = options.timeout
        return {
            "name": "local",
            "source": source.describe_main(),
            "stages": specs,
            "routes": routes,
            "timeout": timeout if options.has_timeout else request_timeout(self.workers.values(), timeout),
            "capacity": options.capacity,
            "max_request_bytes": options.max_request_bytes,
            "keys": "required" if requires_keys else "none",
            "openapi": self._openapi(),
        }

    def _warn_about_default_paths(self) -> None:
        for route, (*_, last) in self.workers.items():
            if route.path in ("/inference", "/v1") and (usual := getattr(last.worker, "_mosec_route", None)):
                text = "OpenAI's clients cannot reach %s at %s: set route=%r"
                internal_logger().warning(text, last.name, route.path, usual)

    def _used_stages(self) -> list[calls.Stage]:
        """Returns the stages of all routes, and those that they call."""
        workers = [stage for stages in self.workers.values() for stage in stages]
        return calls.with_callees([*workers, *self.engines.values()])

    def _add_unrouted(self, stage: calls.Stage, **route_settings: Any) -> None:
        if names := [name for name, value in route_settings.items() if value]:
            raise ValueError(f"`{names[0]}` is a setting of a route, but {stage.name!r} has `route=None`: remove it")
        self._unrouted.append(stage)

    def _openapi(self) -> str:
        """Returns the OpenAPI document."""
        from mosec._service import openapi  # workers import this module too, and would start later

        workers = openapi.by_path(dict(enumerate((route.path, stages) for route, stages in self.workers.items())))
        methods = {route.path: self._methods.get(route, ["POST"]) for route in self.workers}
        return openapi.generate(workers, [route.path for route in self.engines], methods)

    def _routes_of(self, paths: list[str], models: str | Sequence[str], host: str | None) -> list[Route]:
        """Returns the routes of a new stage. `validate` in crates/types/src/spec checks the names later."""
        names = [models] if isinstance(models, str) else models
        if not isinstance(names, Sequence) or not all(isinstance(name, str) for name in names):
            raise TypeError(f'expected a list of names such as ["qwen"] as models, found {models!r}')
        new, host = set(names), _normalize_host(host)
        for other in (*self.workers, *self.engines):
            are_distinct = new and other.models and new.isdisjoint(other.models)
            if other.host == host and other.path in paths and new != set(other.models) and not are_distinct:
                raise ValueError(
                    f"route {other.path!r} has the models {list(other.models)}, found {list(names)}: pass the same "
                    "`models` for each stage of a route, and different ones for each route of a path"
                )
        return [Route(path, tuple(sorted(new)), host) for path in paths]

    def _route_spec(self, route: Route) -> dict[str, Any]:
        fields = {"path": route.path, "models": list(route.models), "public": route in self._public}
        fields["timeout"] = self._timeouts.get(route)
        fields["protocol"] = self.protocols.get((route.host, route.path))
        jobs = {"jobs": self.jobs[route]} if route in self.jobs else {}
        host = {} if route.host is None else {"host": route.host}
        return {name: value for name, value in fields.items() if value} | jobs | host

    def _methods_spec(self, route: Route) -> dict[str, Any]:
        if route in self._methods:
            return {"methods": self._methods[route]}
        if (route.host, route.path) in self.protocols:
            return {}
        # If a route lists its methods, requests without a body also reach the worker, which validates them.
        first = self.workers[route][0]
        return {} if typed.request_type(first.worker, first.max_batch_size > 1) is None else {"methods": ["POST"]}

    def _check_free(self, route: Route) -> None:
        if route in self.engines or route in self.workers:
            raise ValueError(f"the route {route.path!r} is already in use: choose another path, or other `models`")

    def _check_names(self, new_stages: Iterable[Runtime | Engine]) -> None:
        stages: dict[str | None, Runtime | Engine] = {}
        for stage in calls.with_callees([*self._used_stages(), *self._unrouted, *new_stages]):
            if stages.setdefault(stage.name, stage) is not stage:
                raise ValueError(f"the name {stage.name!r} is already used by another stage: choose a different one")

    def _set_methods(self, methods: Mapping[Route, Sequence[str]]) -> None:
        checked = {route: _checked_methods(route.path, names) for route, names in methods.items()}
        for route, names in checked.items():
            if (known := self._methods.get(route, names)) != names:
                raise ValueError(f"route {route.path!r} has the methods {known}, found {names}: list them once")
        self._methods |= checked


def to_paths(route: str | list[str] | None, is_engine: bool = False) -> list[str]:
    """Returns the paths of a stage, after checking them."""
    if route is None:
        return []
    paths = [route] if isinstance(route, str) else list(route)
    _check_paths(paths, is_engine)
    return paths


def _normalize_host(host: str | None) -> str | None:
    """Same as `normalize_host` in crates/types/src/spec/host.rs. `validate` checks the name later."""
    if host is None:
        return None
    if not isinstance(host, str):
        raise TypeError(f'expected a name such as "app.example.com" as host, found {host!r}')
    return host.lower().removesuffix(".") if host.isascii() else host


def _check_paths(paths: list[str], is_engine: bool = False) -> None:
    if not paths:
        raise ValueError("expected at least one route")
    if len(set(paths)) != len(paths):
        raise ValueError(f"expected each route once, found {paths}")
    for path in paths:
        if path in _RESERVED and not (is_engine and path == "/"):
            raise ValueError(f"'{path}' is reserved, try another one")
        if not isinstance(path, str) or not path.startswith("/") or any(character in path for character in "{}?#"):
            raise ValueError(f"expected a route that starts with '/' and has no '{{', '}}', '?' or '#', found {path!r}")


def _checked_workers(path: str, stages: Sequence[Any]) -> list[Runtime]:
    for stage in stages:
        if not isinstance(stage, Runtime):
            raise TypeError(f"route {path!r}: expected mosec.Runtime objects, found {stage!r}")
    if not stages or len(set(map(id, stages))) != len(stages):
        raise ValueError(f"route {path!r}: expected at least one stage and no duplicates")
    calls.check_route(path, stages)
    return list(stages)


def _checked_methods(path: str, methods: Sequence[str]) -> list[str]:
    """Returns the methods of a route in upper case, in a fixed order and without HEAD, which GET includes."""
    names = {str(method).strip().upper() for method in (methods.split(",") if isinstance(methods, str) else methods)}
    if "GET" in names:
        names.discard("HEAD")
    if not names or not names.issubset(_METHODS):
        raise ValueError(f"route {path!r}: expected a list of {', '.join(_METHODS)} as methods, found {methods!r}")
    return [method for method in _METHODS if method in names]
