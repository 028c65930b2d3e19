"""Describes where a service's code is, and loads this code in worker processes.

The description is a `PythonSource` of crates/types/src/spec/source.rs.

A worker process runs the user's main module under the name `__mp_main__`, as `multiprocessing` does. This skips the
code under `if __name__ == "__main__"`. Both `__main__` and `__mp_main__` then refer to the module.
"""

import functools
import importlib
import json
import os
import site
import sys
import sysconfig
from collections.abc import Mapping, Sequence
from typing import Any

from mosec import _old_names, args
from mosec._hints import classes
from mosec._user_code import launch
from mosec._user_code.main_module import MainModule, package_root, stand_in_for_script
from mosec.log import internal_logger
from mosec.worker import Worker

# Environment variable with the directories that the script has added to `sys.path`. Contains two lists as JSON: the
# directories before the script's own directory, and those after it.
SEARCH_PATH = "MOSEC_INTERNAL_SEARCH_PATH"

# Directory that `mosectl deploy` uploads, if this process reads a script for it.
_deployed_directory: str | None = None


class SourceError(Exception):
    """A worker class that other processes cannot load."""


def describe_main() -> dict[str, Any]:
    """Returns the running program as a `PythonSource`."""
    directory, script = _directory(), _main_script()
    return {
        "dir": directory if _is_utf8(directory) else f"/proc/{os.getpid()}/cwd",
        "main": script and _to_utf8(_relative(script)),
        "argv": [_to_utf8(argument) for argument in args.own_arguments()],
        "python": sys.executable or None,
    }


def locate(worker: type[Worker]) -> tuple[str, str]:
    """Returns the module and qualified name under which other processes can import the class."""
    module, name = worker.__module__, worker.__qualname__
    if "<locals>" in name:
        raise SourceError(
            f"{name} is defined inside a function, where worker processes cannot find it: move it to the module level"
        )
    if module != "__main__":
        return module, name
    main_module = _main_module()
    if _main_script() is None and main_module is not None and main_module.endswith(".__main__"):
        return main_module, name
    if _main_script() is None and main_module is None:
        raise SourceError(
            f"{name} is not defined in a file, so worker processes cannot load it: move it to a file, in a notebook "
            f"with `%%writefile workers.py`, and use `from workers import {name}`"
        )
    return module, name


def export_variables() -> None:
    """Puts `worker_variables` into the environment, which the workers inherit."""
    for name in (SEARCH_PATH, launch.VARIABLE):
        os.environ.pop(name, None)
    os.environ.update(worker_variables())


def worker_variables() -> dict[str, str]:
    """Returns the environment variables with which workers restore the state of this interpreter."""
    added, state = _added_paths(), _describe_launch()
    return ({SEARCH_PATH: json.dumps(added)} if any(added) else {}) | (
        {launch.VARIABLE: json.dumps(state)} if state else {}
    )


def _describe_launch() -> launch.Launch:
    state: launch.Launch = {}
    module, script, argv = _main_module(), _main_script(), args.own_arguments()
    # As in `multiprocessing`, workers do not run the `__main__` of a package, unless it is the deployed script.
    if module is not None and (script is not None or not module.endswith(".__main__")):
        state["module"] = module
    if start_method := launch.chosen_start_method():
        state["start_method"] = start_method
    if _deployed_directory is None and (flags := launch.interpreter_flags()):
        state["flags"] = flags
    if _deployed_directory is None and not args.is_hosted() and sys.argv:
        state["program"] = str(sys.argv[0])
    if _directory() != os.getcwd():
        state["directory"] = _relative(os.getcwd())
    if script is not None and not _is_utf8(_relative(script)):
        state["main"] = _relative(script)
    if not all(map(_is_utf8, argv)):
        state["argv"] = argv
    return state


def _added_paths() -> list[list[str]]:
    """Returns the script's additions to `sys.path`, as in `SEARCH_PATH`.

    Paths below the service's directory are relative, because the directory may differ on other nodes.
    """
    script = _main_script()
    search_path = [path for path in sys.path if isinstance(path, str)]  # imports ignore other entries
    script_paths = {"", _directory(), os.path.dirname(script or "")}
    # Workers have these paths even without the environment variable.
    default_paths = script_paths | {*site.getsitepackages(), site.getusersitepackages()}
    default_paths |= {os.path.abspath(path) for path in os.environ.get("PYTHONPATH", "").split(os.pathsep)}
    # With Homebrew, `sysconfig` names the standard library through a link, and `sys.path` does not.
    standard_library = (os.path.dirname(os.__file__), *map(sysconfig.get_path, ("stdlib", "platstdlib")))
    # Nodes have their own packages. On this machine, the script may have added a directory inside a package.
    installed = tuple(site.getsitepackages()) if _deployed_directory is None else ()
    default_paths |= {
        path for path in search_path if path.startswith(standard_library) and not path.startswith(installed)
    }
    # A test runner has no directory of a script. It puts the directories of tests before the standard library.
    library = next((index for index, path in enumerate(search_path) if path.startswith(standard_library)), 0)
    start = next((index for index, path in enumerate(search_path) if path in script_paths), library)
    return [
        [_relative(os.path.abspath(path)) for path in paths if path not in default_paths and os.path.exists(path)]
        for paths in (search_path[:start], search_path[start:])
    ]


def add_variables(stage: dict[str, Any], variables: Mapping[str, str]) -> dict[str, Any]:
    """Returns a copy of a stage's specification whose processes also get these environment variables."""
    if not variables:
        return stage
    return stage | {"env": [{**variables, **env} for env in stage["env"] or [{}] * stage["replicas"]]}


def prepare_process(directory: str, main: str | None, argv: Sequence[str]) -> None:
    """Sets the working directory, arguments and search path as if `python main argv...` had started in `directory`."""
    os.chdir(directory)
    sys.argv = [main if main is not None else "", *argv]
    if main is None:
        sys.path.insert(0, directory)
    else:
        # Python puts the script's directory first. The working directory comes later, for modules imported by name.
        script_directory = os.path.dirname(os.path.abspath(main))
        sys.path.insert(0, script_directory)
        if script_directory != directory:
            sys.path.append(directory)
        # For a symbolic link, Python uses the directory of its target.
        if os.path.islink(main):
            sys.path.insert(0, os.path.dirname(os.path.realpath(main)))
    added = json.loads(os.environ.pop(SEARCH_PATH, "[[], []]"))
    before, after = ([os.path.join(directory, path) for path in paths] for paths in added)
    sys.path[:0] = [path for path in before if path not in sys.path]
    sys.path += [path for path in after if path not in sys.path]


def run_in_worker(code: dict[str, Any], state: launch.Launch, class_module: str) -> None:
    """Prepares a worker process like the one that has run the user's program, and runs its main module.

    `code`: a `PythonSource`. `class_module`: name of the module with the class of the worker.
    """
    os.chdir(code["dir"])
    directory, module = os.getcwd(), state.get("module")
    script = None if module else state.get("main", code.get("main"))
    prepare_process(directory, script, state.get("argv", code.get("argv", [])))
    sys.argv[0] = state.get("program", sys.argv[0])
    main = MainModule.of_module(module) if module else MainModule.of_script(script) if script else None
    if main is not None and (class_module == "__main__" or not main.only_starts_program()):
        main.run("__mp_main__")
    else:
        stand_in_for_script(class_module)
    if "directory" in state:
        try:
            os.chdir(os.path.join(directory, state["directory"]))
        except OSError as error:
            internal_logger().warning("cannot change the directory as the script did, using %s: %s", os.getcwd(), error)


def run_for_deployment(script: str, argv: Sequence[str]) -> None:
    """Runs a script as `__main__`. The current directory is the one to deploy, even if the script leaves it."""
    global _deployed_directory
    directory = _deployed_directory = os.getcwd()
    root = package_root(script, directory)
    if root is None:
        prepare_process(directory, script, argv)
        MainModule.of_script(script).run("__main__")
        return
    if root != directory and os.path.isabs(_relative(root)):
        raise SourceError(f"the script has relative imports, so it needs its whole package: add --source {root}")
    prepare_process(directory, None, argv)
    if root != directory:
        sys.path.insert(0, root)
    MainModule.of_module(os.path.relpath(script, root).removesuffix(".py").replace(os.sep, ".")).run("__main__")


def directory_warnings() -> list[str]:
    """Returns a warning if a script that is being deployed has changed to a directory that is not uploaded."""
    if os.getcwd() == _directory() or not os.path.isabs(_relative(os.getcwd())):
        return []
    return [
        f"the script changed to the directory {os.getcwd()}, which is not uploaded: on nodes without it, workers run "
        f"in their copy of {_directory()}"
    ]


def load_worker_class(module: str, name: str) -> type[Worker]:
    """Imports a worker class. Raises `SourceError` if `name` is not a worker class that can be instantiated."""
    try:
        worker = functools.reduce(getattr, name.split("."), importlib.import_module(module))
    except AttributeError as error:
        raise SourceError(f"there is no {name} in module {module}: {error}") from error
    hint = f": {advice}" if (advice := classes.advice(worker)) else ""
    if not isinstance(worker, type):
        raise SourceError(f"{module}:{name} is not a class but {type(worker).__name__} {worker!r:.80}{hint}")
    if not issubclass(worker, Worker):
        raise SourceError(f"{module}:{name} is not a subclass of mosec.Worker{hint}")
    missing = ", ".join(sorted(worker.__abstractmethods__))
    if missing:
        raise SourceError(f"{module}:{name} does not define {missing}{hint}")
    return worker


def remove_launch_directory() -> None:
    """Removes the first entry of `sys.path`, which `python -m` sets to the working directory."""
    if not sys.flags.safe_path:
        del sys.path[0]


def _directory() -> str:
    """Returns the directory of the service, in which workers start."""
    return _deployed_directory or os.getcwd()


def _relative(path: str) -> str:
    """Returns a path below the service's directory as a relative path, and others unchanged."""
    return path.removeprefix(os.path.join(_directory(), ""))


def _is_utf8(text: str) -> bool:
    return _to_utf8(text) == text


def _to_utf8(text: str) -> str:
    """Replaces the surrogates by which Python represents other bytes in arguments and file names."""
    return text.encode(errors="replace").decode()


def _main_module() -> str | None:
    """Returns the module name of `__main__` if the service was started with `python -m`."""
    spec = getattr(sys.modules["__main__"], "__spec__", None)
    # `python DIRECTORY` also sets a spec, but with the name `__main__`.
    return None if spec is None or spec.name == "__main__" or args.is_hosted() else spec.name


def _main_script() -> str | None:
    """Returns the file of `__main__` if it was started or deployed as a script. It may be in a zip archive."""
    path = getattr(sys.modules["__main__"], "__file__", None)
    if path is None or args.is_hosted() or (_main_module() is not None and _deployed_directory is None):
        return None
    path = os.path.abspath(path)
    return path if os.path.isfile(path) or os.path.isfile(os.path.dirname(path)) else None


_old_names.add_to(__name__)
