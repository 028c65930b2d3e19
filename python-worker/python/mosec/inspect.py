"""Prints a service's specification without starting the service, for `mosectl deploy`.

`python -m mosec.inspect script.py [args]` prints {"spec": ...}, or prints {"error": ...} and exits with status 1.
`python -m mosec.inspect --check module:Class ... [--arg-names JSON] [--dir DIR]` prints {"workers": [...]} with one
entry per class, and exits with status 1 if an entry is an error. Stdout contains only this JSON object. Warnings and
output of the script go to stderr.
With `--service JSON`, the check first runs the `script` of a manifest, and also prints "openapi" and "variables".
For a manifest without a script, the variable `MOSEC_INTERNAL_SERVICE` has this JSON, and the check prints "openapi".
With `--placeholders` as the first argument, both replace missing packages, see `mosec._user_code.placeholders`.
"""

import argparse
import json
import os
import sys
import traceback
from collections.abc import Sequence
from typing import Any, NoReturn

from mosec import _old_names, _streams, server
from mosec._engines import interpreter
from mosec._hints import exceptions
from mosec._options.model_files import make_paths_relative
from mosec._requests import signatures
from mosec._service import openapi
from mosec._user_code import class_check, init_args, launch, main_block, placeholders, source
from mosec._user_code.main_module import stand_in_for_script
from mosec._user_code.placeholders import error_result
from mosec.mixin.variables import PLASMA_PATH, REDIS_URL
from mosec.worker import StepWorker, Worker

_EXPECTED = "a script that calls Server.run() when it is run"


class _SpecCaptured(BaseException):
    """Ends the script when its specification is known. Not an `Exception`, so that the script does not catch it."""


def main(argv: Sequence[str]) -> int:
    """Writes the result to the original stdout and returns the exit status."""
    original_stdout = os.dup(1)
    os.dup2(2, 1)  # send output of the script and its libraries to stderr
    result = placeholders.inspect(lambda: _inspect(argv[1:])) if argv[:1] == ["--placeholders"] else _inspect(argv)
    for warning in result.pop("warnings", []):
        print(f"warning: {warning}", file=_streams.stderr())
    with os.fdopen(original_stdout, "w", encoding="utf-8") as out:
        json.dump(result, out)
        out.write("\n")
    failed = "error" in result or any("error" in worker for worker in result.get("workers", []))
    return 1 if failed else 0


def _inspect(argv: Sequence[str]) -> dict[str, Any]:
    return _check_workers(argv) if argv[:1] == ["--check"] else inspect_script(argv)


def inspect_script(argv: Sequence[str]) -> dict[str, Any]:
    """Runs the script up to `Server.run()` and returns the specification."""
    if not argv:
        return error_result("no script was given", expected="python -m mosec.inspect script.py [args]")
    path = argv[0]
    if not os.path.isfile(path):
        return error_result(f"there is no file {path}", file=path, expected=_EXPECTED)
    specs: list[dict[str, Any]] = []
    warnings: list[str] = []
    step_stages: list[str] = []

    def capture(spec: dict[str, Any]) -> NoReturn:
        warnings.extend(_check_signatures(spec))
        step_stages.extend(stage["name"] for stage in spec["stages"] if _has_steps(stage))
        make_paths_relative(spec)
        specs.append(_add_variables(spec))
        raise _SpecCaptured

    server.intercept = capture
    variables = main_block.VariableTracker(path)
    script_directory = os.path.dirname(os.path.abspath(path))
    try:
        source.run_for_deployment(path, argv[1:])
    except _SpecCaptured:
        pass
    except BaseException as error:  # report any error, including SystemExit
        if not specs:
            return _script_error(path, script_directory, error)
    if not specs:
        expected = f"{_EXPECTED}; for a web app such as FastAPI, write one that uses Server.append_engine()"
        return error_result("never called Server.run()", file=path, expected=expected)
    spec = specs[0]
    _resolve_paths(spec["source"], script_directory)
    interpreter.record_in_stages(spec)
    result = {"spec": spec, "warnings": warnings + variables.warnings(spec) + source.directory_warnings()}
    return result | ({"step_stages": step_stages} if step_stages else {})


def _resolve_paths(code: dict[str, Any], script_directory: str) -> None:
    """Makes the paths among the arguments of `Server()` absolute."""
    if isinstance(code.get("requirements"), str):
        code["requirements_file"] = os.path.join(script_directory, code.pop("requirements"))
    if (first := code.get("conda", [""])[0]).startswith("--file "):
        code["conda"] = ["--file " + os.path.join(script_directory, first.removeprefix("--file "))]
    defaults = code.get("flag_defaults", {})
    if "source" in defaults:
        defaults["source"] = os.path.join(script_directory, defaults["source"])
    if "/" in defaults.get("python", ""):  # nodes look up other names on their PATH
        defaults["python"] = os.path.join(script_directory, defaults["python"])


def _has_steps(stage: dict[str, Any]) -> bool:
    return "engine" not in stage and issubclass(source.load_worker_class(stage["module"], stage["class"]), StepWorker)


def _check_signatures(spec: dict[str, Any]) -> list[str]:
    """Raises `TypeError` if each route has a worker that requests cannot call. Returns the warnings."""
    warnings = []
    working_routes = spec["routes"]
    first_stages = {route["stages"][0] for route in spec["routes"]}
    for index, stage in enumerate(spec["stages"]):
        if "engine" not in stage:
            worker, batching = source.load_worker_class(stage["module"], stage["class"]), stage["max_batch_size"] > 1
            try:
                warnings += signatures.check_class(worker)
            except TypeError as error:
                working_routes = [route for route in working_routes if index not in route["stages"]]
                if not working_routes:
                    raise
                warnings.append(str(error))
            # Later stages often get a list as one item.
            if (batching or index in first_stages) and (warning := signatures.batch_warning(worker, batching)):
                warnings.append(warning)
    return warnings


def _add_variables(spec: dict[str, Any]) -> dict[str, Any]:
    """Adds environment variables to each stage's `env`: settings of mixins, the interpreter and the class check."""
    variables = _script_variables()
    stages = []
    for stage in spec["stages"]:
        if "engine" not in stage:
            worker = source.load_worker_class(stage["module"], stage["class"])
            stage = source.add_variables(stage, _class_variables(worker) | class_check.advice_variables(worker, stage))
        stages.append(source.add_variables(stage, variables))
    return spec | {"stages": stages}


def _script_variables() -> dict[str, str]:
    names = (REDIS_URL, PLASMA_PATH, source.SEARCH_PATH, launch.VARIABLE)
    return {name: os.environ[name] for name in names if name in os.environ}


def _class_variables(worker: type[Worker]) -> dict[str, str]:
    return class_check.feature_variables(worker) | (class_check.variables(worker) if placeholders.installed else {})


def check_worker(reference: str, arg_names: Sequence[str] = ()) -> dict[str, Any]:
    """Checks that a worker process can load a class and create it with these `args`. `reference`: `module:Class`."""
    module, _, name = reference.partition(":")
    result: dict[str, Any] = {"module": module, "class": name}
    expected = "module:Class with a subclass of mosec.Worker"
    if not module or not name:
        return result | error_result(f"{reference!r} does not name a class", expected=expected)
    dotted = module.removeprefix("./").removesuffix(".py").replace("/", ".")
    # A package may have a module named `py`.
    if dotted != module and ("/" in module or os.path.isfile(module)):
        return result | error_result(f"{module} is a path, not a module: write {dotted}:{name}", expected=expected)
    try:
        worker = source.load_worker_class(module, name)
    except source.SourceError as error:
        return result | error_result(str(error), expected=expected)
    except ModuleNotFoundError as error:
        if error.name is not None and (module == error.name or module.startswith(f"{error.name}.")):
            return result | error_result(f"there is no module {error.name}", expected=expected)
        return result | _import_error(module, error)
    except BaseException as error:  # the module's own code may raise anything
        return result | _import_error(module, error)
    try:
        result |= class_check.properties(worker)
    except TypeError as error:
        return result | error_result(str(error), expected='a list of names such as ["x-user"]')
    try:
        warnings = {
            "warnings": signatures.check_class(worker),
            "warning_if_batched": signatures.batch_warning(worker, batching=True),
            "warning_if_single": signatures.batch_warning(worker, batching=False),
        }
    except TypeError as error:
        warnings = {"call_error": str(error)}  # only `mosectl` knows whether other routes work
    result |= {key: value for key, value in warnings.items() if value}
    try:
        init_args.check(worker, arg_names)
    except TypeError as error:
        result["args_error"] = str(error)
    return result | {"env": env} if (env := _class_variables(worker)) else result


def _check_workers(argv: Sequence[str]) -> dict[str, Any]:
    parser = argparse.ArgumentParser(prog="python -m mosec.inspect")
    parser.add_argument("--check", nargs="*", required=True, metavar="module:Class")
    parser.add_argument("--arg-names", type=json.loads, metavar="JSON", help="a list of names for each class")
    parser.add_argument("--service", type=json.loads, metavar="JSON", help="script, stages and routes of a manifest")
    parser.add_argument("--dir", default=".")
    values = parser.parse_args(argv)
    without_script = os.environ.pop("MOSEC_INTERNAL_SERVICE", None)
    directory = os.path.abspath(values.dir)
    if not os.path.isdir(directory):
        return error_result(f"there is no directory {directory}", expected="the directory of the pipeline's code")
    if values.service and (error := _run_script_of_manifest(directory, values.service)):
        return error
    server.intercept = lambda _spec: None
    if not values.service:
        source.prepare_process(directory, None, [])
    variables = _script_variables()
    arg_names = values.arg_names or [()] * len(values.check)
    workers = []
    for reference, names in zip(values.check, arg_names, strict=True):
        if not values.service:
            stand_in_for_script(reference.partition(":")[0])
        workers.append(check_worker(reference, names))
    warnings = [warning for worker in workers for warning in worker.pop("warnings", [])]
    result: dict[str, Any] = {"workers": workers, "warnings": warnings}
    if not (values.service or without_script) or any("error" in worker for worker in workers):
        return result
    service = json.loads(without_script) if without_script else values.service
    try:
        for route in service["routes"]:
            if first := service["stages"][route["stages"][0]]:
                signatures.check_protocol(source.load_worker_class(*first[1:3]), route)
    except TypeError as mismatch:
        return error_result(str(mismatch))
    if without_script:
        try:
            result["openapi"] = _openapi_of_manifest(service)
        except Exception as error:  # types may run any code, and the pipeline also works without the document
            result["warnings"].append(f"the OpenAPI document does not describe types: {_summary(error)}")
        return result
    return result | {"openapi": _openapi_of_manifest(values.service), "variables": variables}


def _run_script_of_manifest(directory: str, service: dict[str, Any]) -> dict[str, Any] | None:
    """Runs a script up to `Server.run()` or its end, and ignores its settings. Returns the error if it fails."""
    specs = []

    def stop(spec: dict[str, Any]) -> NoReturn:
        specs.append(spec)
        raise _SpecCaptured

    server.intercept = stop
    os.chdir(directory)
    try:
        source.run_for_deployment(service["main"], service["argv"])
    except BaseException as error:  # the script may replace `_SpecCaptured` with any error
        if not specs:
            return _script_error(service["main"], directory, error)
    if not specs:
        source.export_variables()
    return None


def _openapi_of_manifest(service: dict[str, Any]) -> str:
    """`service`: see `inspect_workers` in mosectl/src/deploy/script.rs."""

    def load(name: str, module: str, worker: str, max_batch_size: int) -> openapi.ManifestStage:
        return openapi.ManifestStage(name, source.load_worker_class(module, worker), max_batch_size)

    workers, engines, methods = {}, [], {}
    for number, route in enumerate(service["routes"]):
        stages = [service["stages"][index] for index in route["stages"]]
        if stages == [None]:
            engines.append(route["path"])
        else:
            workers[number] = route["path"], [load(*stage) for stage in stages]
            methods[route["path"]] = route.get("methods") or ["POST"]
    return openapi.generate(openapi.by_path(workers), engines, methods)


def _import_error(module: str, error: BaseException) -> dict[str, Any]:
    placeholders.record_error(error)
    return error_result(
        _summary(error), *_location(error, os.getcwd()), expected=f"a module {module} that can be imported"
    )


def _script_error(path: str, directory: str, error: BaseException) -> dict[str, Any]:
    placeholders.record_error(error)
    file, line = _location(error, directory, default=path)
    if isinstance(error, SystemExit):
        return error_result(f"exited with {error.code!r} before it called Server.run()", file, line, _EXPECTED)
    return error_result(_summary(error), file, line)


def _summary(error: BaseException) -> str:
    text = error.msg if isinstance(error, SyntaxError) else str(error)
    summary = f"{type(error).__name__}: {text}" if text else type(error).__name__
    exceptions.add_hint(error)
    return "; ".join([summary, *map(str, getattr(error, "__notes__", ()))])


def _location(error: BaseException, directory: str, default: str | None = None) -> tuple[str | None, int | None]:
    """Returns the file and line of the innermost frame in `directory`, which is where the user's code failed."""
    if isinstance(error, SyntaxError) and error.filename is not None:
        return error.filename, error.lineno
    frames = traceback.extract_tb(error.__traceback__)
    user_frames = [frame for frame in frames if frame.filename.startswith(os.path.join(directory, ""))]
    return (user_frames[-1].filename, user_frames[-1].lineno) if user_frames else (default, None)


_old_names.add_to(__name__)

if __name__ == "__main__":
    # The script replaces `__main__`, so import this module under its own name.
    from mosec import inspect

    source.remove_launch_directory()
    _streams.keep_stderr()
    status = inspect.main(sys.argv[1:])
    _streams.flush()
    os._exit(status)  # do not wait for threads that the script has started
