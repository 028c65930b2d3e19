"""Names of earlier releases. They keep working, but the documentation does not show them.

`import mosec` loads this module, so it imports other modules only when a program uses an old name.
"""

import importlib
import json
import os
import sys
import threading
from collections.abc import Callable, Collection
from importlib.machinery import ModuleSpec
from types import ModuleType
from typing import Any, Protocol

#: Old and current names in `mosec.errors`.
ERRORS = {"describe": "to_response"}
# Modules that were directly in `mosec`, by their current package.
_MOVED = {
    "_batching": ("forward",),
    "_engines": ("engine", "engine_process"),
    "_independent": ("concurrent", "connection", "independent", "steps", "time_limit"),
    "_modes": ("debug", "dry_run", "reload"),
    "_options": ("http_flags", "keys"),
    "_requests": ("annotations", "forms", "typed"),
    "_responses": ("failure",),
    "_results": ("models",),
    "_service": ("daemons", "openapi"),
    "_user_code": ("class_check", "placeholders", "source"),
}
#: Old and current names of modules.
MODULES = {f"mosec.{name}": f"mosec.{package}.{name}" for package, names in _MOVED.items() for name in names}
#: Default of `attempts`.
ATTEMPTS = 3
# Names that a module had, as `current` or `old=current`. Current names are relative to `mosec`.
_NAMES = {
    "mosec._engines.engine": ["_old_names:ATTEMPTS", "_old_names:require_env"],
    "mosec._independent.concurrent": [
        "_batching.forward:with_context",
        "_responses.complete:to_response",
        "_responses.encoder:ResponseEncoder",
    ],
    "mosec._independent.connection": [
        "_batching.forward:CLEAN_UP_SECONDS",
        "_independent.listener:serve_requests",
        "_responses.encoder:ResponseEncoder",
        "wants_single=_requests.typed:is_single",
        "worker:INGRESS",
    ],
    "mosec._independent.independent": ["_batching.forward:Forward", "runner"],
    "mosec._independent.steps": ["_responses.complete:to_response"],
    "mosec._modes.dry_run": [
        "_old_names:Service",
        "_old_names:concurrency",
        "examples=_modes.dry_run:example_requests",
        "prepare=_modes.dry_run:use_example",
        "spec_of=_modes.dry_run:adapt_spec",
    ],
    "mosec._modes.reload": [
        "Times=_modes.reload:ModificationTimes",
        "changed=_modes.reload:changed_files",
        "_old_names:snapshot",
    ],
    "mosec._requests.annotations": [
        "of_request=_requests.annotations:request_type",
        "of_result=_requests.annotations:result_type",
    ],
    "mosec._requests.typed": [
        "_requests.annotations",
        "_requests.validators:PydanticValidator",
        "_requests.validators:StructValidator",
        "response",
    ],
    "mosec._results.models": [
        "_old_names:encode",
        "_old_names:to_builtins",
        "_requests.validators:PydanticValidator",
        "_requests.validators:StructValidator",
        "errors:DecodingError",
        "errors:ValidationError",
    ],
    "mosec._service.openapi": ["_results.models", "_user_code.placeholders", "document=_service.openapi:generate"],
    "mosec._user_code.source": [
        "_old_names:enter",
        "_old_names:export_search_path",
        "_old_names:run_script",
        "_old_names:search_path_variables",
        "forget_launch_folder=_user_code.source:remove_launch_directory",
        "resolve=_user_code.source:load_worker_class",
        "tell_search_path=_old_names:export_search_path",
    ],
    "mosec.args": ["parse=args:parse_options"],
    "mosec.env": ["_old_names:not_negative", "boolean=_native:parse_bool"],
    "mosec.inspect": ["worker:SSEWorker", "worker:header_names"],
    "mosec.log": ["_old_names:one_line"],
    "mosec.response": [
        "_responses.complete:Headers",
        "_responses.complete:mime_of",
        "_responses.complete:pack",
        "_responses.complete:pack_error",
        "_responses.complete:pack_head",
        "_responses.complete:to_response",
        "_responses.complete:unpack",
        "_responses.encoder:ResponseEncoder",
        "_results.models",
        "errors:EncodingError",
        "errors:HTTPError",
        "log:internal_logger",
        "wants_single=_requests.typed:is_single",
        "worker:Worker",
        "worker:sends_parts",
        "worker:worker_label",
    ],
    "mosec.mixin.typed_worker": ["_requests.annotations"],
    "mosec.runner": [
        "Loop=_batching.batch_loop:BatchLoop",
        "Stream=_batching.events:EventSender",
        "_batching.events:EventSender",
        "_old_names:close",
        "_old_names:create_worker",
        "_old_names:one_line",
        "_old_names:start",
        "_requests.typed",
        "_responses.complete:pack",
        "_responses.failure",
        "_responses.failure:FAILURES",
        "_results.pickling:pickle_in_pieces",
        "context:Context",
        "errors",
        "errors:EncodingError",
        "errors:MosecError",
        "errors:MosecTimeoutError",
        "label=worker:worker_label",
        "load_worker_class=runner:_load_user_code",
        "log:MAX_IDS",
        "log:current_request_ids",
        "response:Response",
        "worker:EGRESS",
        "worker:INGRESS",
        "worker:SSEWorker",
        "worker:decode_without_body",
        "worker:header_names",
    ],
    "mosec.runtime": ["_old_names:ATTEMPTS", "_old_names:require_env"],
    "mosec.server": [
        "_old_names:ATTEMPTS",
        "_requests.typed",
        "_responses.complete:mime_of",
        "_service.openapi",
        "engine_paths=_service.routes:to_paths",
        "worker:SSEWorker",
        "worker:header_names",
    ],
    "mosec.worker": ["_results.models"],
}


def add_to(module: str) -> None:
    """Gives a module its old names. Type checkers and `dir` do not see them."""

    def find(name: str) -> Any:
        for entry in _NAMES.get(module, ()):  # a module that runs as `__main__` has none
            old, _, current = entry.rpartition("=")
            if name == (old or current.replace(":", ".").rpartition(".")[2]):
                return _load(current)
        raise AttributeError(f"module {module!r} has no attribute {name!r}")

    vars(sys.modules[module])["__getattr__"] = find


def _load(name: str) -> Any:
    """Imports `module` or `module:attribute`, relative to `mosec`."""
    path, _, attribute = name.partition(":")
    module = importlib.import_module(f"mosec.{path}")
    return getattr(module, attribute) if attribute else module


class ModuleFinder:
    """Imports a module under its old name. Both names refer to the same object."""

    def find_spec(self, name: str, _path: Any = None, _target: Any = None) -> ModuleSpec | None:
        return ModuleSpec(name, self) if name in MODULES else None  # type: ignore[arg-type]

    def create_module(self, _spec: ModuleSpec) -> None:
        return None

    def exec_module(self, module: ModuleType) -> None:
        sys.modules[module.__name__] = importlib.import_module(MODULES[module.__name__])


def module_attribute(name: str) -> ModuleType:
    """`__getattr__` of the package, for code that uses an old module after only `import mosec`."""
    if f"mosec.{name}" not in MODULES:
        raise AttributeError(f"module 'mosec' has no attribute {name!r}")
    return importlib.import_module(f"mosec.{name}")


def context_arguments(
    state: Any, header_names: Collection[str], *, watch: Any = None, names: Collection[str] = ()
) -> tuple[Any, Collection[str]]:
    """Returns the arguments of `Context`, of which some have their old names."""
    return state or watch, header_names or names


class DaemonsMethods:
    """Base class with the old methods of `Daemons`."""

    def ended(self: Any) -> Any:
        return self.find_exited()

    def end(self: Any) -> Any:
        return self.terminate()

    def watch(self: Any, on_exit: Callable[[str], None], interval: float, stop: threading.Event | None = None) -> Any:
        if stop is None:
            return self.watching(on_exit, interval)
        if self._processes:
            threading.Thread(target=self._watch, args=(on_exit, interval, stop), daemon=True).start()
        return None


class ForwardMethods:
    """Base class with the old methods of `Forward`."""

    def ctx_argument(self: Any, contexts: Any) -> Any:
        return contexts if self._batching else contexts[0]

    context = ctx_argument

    def wait(self: Any, coroutine: Any) -> Any:
        return self.run_coroutine(coroutine)

    def __call__(self: Any, example: Any) -> None:
        """Lets `runner.warm_up` take a `Forward` in place of a function."""
        self.warm_up(example)


# The following definitions have no current equivalent. `_NAMES` gives their modules.


class Service(Protocol):
    def send(self, route: int, payloads: list[bytes]) -> list[tuple[int, bytes]]: ...
    def pids(self) -> list[int | None]: ...
    def stop(self) -> None: ...


def concurrency() -> int:
    """Returns the `max_concurrency` that a dry run has removed from a stage. Stages now keep theirs."""
    return 0


def start(spec: dict[str, Any]) -> tuple[Any, ...]:
    return create_worker(_load("runner:_load_user_code")(spec), spec)


def create_worker(worker_class: type, spec: dict[str, Any]) -> tuple[Any, ...]:
    return *_load("runner:_create_worker")(worker_class, spec), spec["stage"]["timeout"] / 1000


def close(worker: Any, forward: Any) -> None:
    _load("_process.lifecycle:close_worker")(worker, forward.run_coroutine)
    forward.close()


def enter(folder: str, main: str | None, argv: Collection[str]) -> None:
    _load("_user_code.source:prepare_process")(folder, main, argv)


def run_script(path: str, name: str) -> ModuleType:
    _load("_user_code.main_module:MainModule").of_script(path).run(name)
    return sys.modules[name]


def search_path_variables() -> dict[str, str]:
    source = _load("_user_code.source")
    return {name: value for name, value in source.worker_variables().items() if name == source.SEARCH_PATH}


def export_search_path() -> None:
    os.environ.pop(_load("_user_code.source:SEARCH_PATH"), None)
    os.environ.update(search_path_variables())


def snapshot(folder: os.PathLike[str]) -> dict[str, int]:
    return _load("_modes.reload:read_modification_times")(folder)


def encode(value: Any, indent: Any = None, simplify: Any = None) -> bytes | None:
    if callable(indent):  # the second parameter of release 2dce8139
        indent, simplify = None, indent
    models = _load("_results.models")
    compact = models.encode_model(value, simplify)
    if compact is None or indent is None:
        return compact
    if models.is_struct(type(value)):
        return sys.modules["msgspec"].json.format(compact, indent=indent)
    return value.model_dump_json(indent=indent, by_alias=True).encode()


def to_builtins(value: Any) -> Any:
    if (encoded := encode(value)) is None:
        raise TypeError(f"Object of type {type(value).__name__} is not JSON serializable")
    return json.loads(encoded)


def require_env(env: Any, num: int) -> None:
    if isinstance(env, dict):
        raise AssertionError("env must be a list of string dictionary")
    _load("_options.stage:env_of_each")(env, num)


def not_negative(text: str) -> int:
    return _load("env:_at_least")(0, int(text))


def one_line(text: str) -> str:
    return text.replace("\n", " ")
