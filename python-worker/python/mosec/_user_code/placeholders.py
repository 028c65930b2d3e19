"""Reads a service's code on a machine that does not have its packages, for `mosectl deploy`.

The code runs in a child process. If it fails because a package is missing, it runs again with a placeholder for this
package. Imports that the code or its libraries treat as optional therefore still fail. `class_check` checks the
real classes on the nodes. docs/adr/0027-missing-packages-become-placeholders.md has the reasons.
"""

import functools
import json
import os
import re
import subprocess
import sys
import tempfile
import traceback
from abc import ABCMeta
from collections.abc import Callable
from importlib.machinery import ModuleSpec
from types import FunctionType, ModuleType
from typing import Any, NoReturn

from mosec import _native, _streams

# Start of every placeholder's text, by which it is found in a specification.
_MARK = "<missing package: "
# Maximum number of missing packages. Each one needs another run, and code may import generated names.
_MAX_PACKAGES = 100
# Packages whose only purpose is to change the environment variables, from which scripts read their settings.
_NEVER_REPLACED = ("dotenv",)
_SCHEMA_PACKAGES = ("msgspec", "pydantic")
_MISSING_LIBRARY = re.compile(
    r"cannot open shared object file|Unable to find .* library|library not found|dlopen\(.*(not loaded|no such file)"
)
# Environment variable with the arguments of `_report`, in a child that is not a fork.
_CHILD_VARIABLE = "MOSEC_INTERNAL_PLACEHOLDERS"
_OPERATORS = ("add", "sub", "mul", "truediv", "floordiv", "mod", "pow", "matmul", "and", "or")

#: Packages that are placeholders in this process.
installed: list[str] = []
# Missing packages that have made the code fail in this process.
_missing: list[str] = []
# Truth value of all placeholders in this process, and the first place that has used it.
_truth = False
_condition: str | None = None


def inspect(read: Callable[[], dict[str, Any]]) -> dict[str, Any]:
    """Calls `read`, which returns a result of `mosec.inspect`, with as few placeholders as possible."""
    if arguments := os.environ.pop(_CHILD_VARIABLE, None):
        _report(read, *json.loads(arguments))
    packages: list[str] = []

    def read_with(truth: bool) -> tuple[dict[str, Any], str | None]:
        while True:
            result, missing, condition = _run_in_child(read, packages, truth)
            new = [name for name in dict.fromkeys(missing) if name not in packages]
            if not new or len(packages) >= _MAX_PACKAGES:
                return result, condition
            packages.extend(new)

    result, condition = read_with(truth=False)
    if not packages:
        return result
    if not _errors(result):
        settings = _settings(result)
        if _MARK in settings:
            value = settings.partition(_MARK)[2].partition(">")[0]
            result = error_result(f"a setting of the service uses the value of {value}")
        elif condition is not None and settings != _settings(read_with(truth=True)[0]):
            result = error_result(f"the service depends on a condition with a missing package, such as {condition}")
    names = ", ".join(packages)
    for error in _errors(result):
        error["expected"] = f"code that can be read without {names}, or these packages on this machine: install them"
    if not _errors(result):
        print(f"not installed here: {names}; the nodes check the real classes (--check imports them)", file=sys.stderr)
        needed = [name for name in packages if name in _SCHEMA_PACKAGES]
        if needed and ("spec" in result or "openapi" in result):
            print(f"warning: install {', '.join(needed)} here to get types in the OpenAPI document", file=sys.stderr)
    return result


def record_error(error: BaseException | None) -> None:
    """Records the missing package that has caused an error, if there is one."""
    seen = set()
    while error is not None and id(error) not in seen:
        seen.add(id(error))
        if isinstance(error, ModuleNotFoundError) and error.name and error.name not in _NEVER_REPLACED:
            # A missing module of an existing package is a mistake, except in a namespace such as `google`.
            parent = sys.modules.get(error.name.rpartition(".")[0])
            if getattr(parent, "__file__", None) is None:
                _missing.append(error.name)
            return
        if isinstance(error, ImportError | OSError) and _MISSING_LIBRARY.search(str(error)):
            # The package is installed, but only the nodes have its system library.
            for frame, _ in traceback.walk_tb(error.__traceback__):
                package = frame.f_globals.get("__name__", "").partition(".")[0]
                if frame.f_code.co_name == "<module>" and "-packages/" in frame.f_code.co_filename:
                    _missing.append(package)
                    return
        error = error.__cause__ or error.__context__


def _run_in_child(
    read: Callable[[], dict[str, Any]], packages: list[str], truth: bool
) -> tuple[dict[str, Any], list[str], str | None]:
    """Returns the result of `read`, the packages that were missing, and the first condition with a placeholder."""
    # Processes that the code starts would keep a pipe open.
    with tempfile.TemporaryFile("w+") as file:
        if _native.IS_PORTABLE:
            # Apple's frameworks may crash in a fork. Scripts use them to look for a GPU or a proxy.
            env = os.environ | {_CHILD_VARIABLE: json.dumps([packages, truth, file.fileno()])}
            status = subprocess.call([sys.executable, *sys.orig_argv[1:]], env=env, pass_fds=[file.fileno()])
        elif child := os.fork():
            status = os.waitstatus_to_exitcode(os.waitpid(child, 0)[1])
        else:
            _report(read, packages, truth, file.fileno())
        file.seek(0)
        text = file.read()
    return json.loads(text) if text else (error_result(f"the code ended its process with status {status}"), [], None)


def _report(read: Callable[[], dict[str, Any]], packages: list[str], truth: bool, descriptor: int) -> NoReturn:
    """Writes the result for `_run_in_child`, and ends this process."""
    global _truth
    try:
        _truth = truth
        installed.extend(packages)
        sys.meta_path.insert(0, _Importer())
        with open(descriptor, "w") as file:
            file.write(json.dumps([read(), _missing, _condition], default=repr))
        _streams.flush()
    except BaseException:
        traceback.print_exc()
    finally:
        os._exit(0)


def _errors(result: dict[str, Any]) -> list[dict[str, Any]]:
    return [part["error"] for part in (result, *result.get("workers", [])) if "error" in part]


def error_result(
    message: str, file: str | None = None, line: int | None = None, expected: str | None = None
) -> dict[str, Any]:
    """Returns an error as `mosec.inspect` reports it."""
    return {"error": {"message": message, "file": file, "line": line, "expected": expected}}


def _settings(result: dict[str, Any]) -> str:
    """Returns the parts of a result that decide how the service runs, as text."""
    return json.dumps(result.get("spec", result) | {"openapi": None})


class _Importer:
    """Finds and loads the missing packages and all modules in them."""

    def find_spec(self, name: str, _path: Any = None, _target: Any = None) -> ModuleSpec | None:
        if not any(name == package or name.startswith(f"{package}.") for package in installed):
            return None
        return ModuleSpec(name, self, is_package=True)  # type: ignore[arg-type]

    def create_module(self, spec: ModuleSpec) -> ModuleType:
        return _Module(spec.name)

    def exec_module(self, _module: ModuleType) -> None:
        pass


def _attribute(owner: str, name: str) -> "Placeholder":
    # Python and its libraries look for special names to find out what an object is.
    if name.startswith("__") and name != "__version__":
        raise AttributeError(f"{_MARK}{owner}> has no attribute {name!r}")
    return Placeholder(f"{owner}.{name}")


class _Module(ModuleType):
    def __getattr__(self, name: str) -> Any:
        return _attribute(self.__name__, name)


class _BaseType(ABCMeta):
    def __getattr__(cls, name: str) -> Any:
        if name.startswith("_"):  # `abc` and `typing` look for such names in classes
            raise AttributeError(name)
        return _attribute(cls.__name__, name)

    def __getitem__(cls, _key: Any) -> Any:
        return cls

    def __iter__(cls) -> NoReturn:
        raise TypeError(f"the items of {_MARK}{cls.__name__}> are unknown")

    def __call__(cls, *_args: Any, **_options: Any) -> Any:
        """Returns a placeholder, because the real base class may set any attribute, as pydantic's settings do."""
        return Placeholder(f"{cls.__name__}()")


def _ignore_options(_cls: type, /, **_options: Any) -> None:
    pass


class Placeholder:
    """Any object of a missing package. Operations return placeholders. Conversions to numbers and lists fail."""

    def __init__(self, name: str) -> None:
        self._name = name

    def __repr__(self) -> str:
        return f"{_MARK}{self._name}>"

    def __getattr__(self, name: str) -> Any:
        return _attribute(vars(self).get("_name", ""), name)

    def __call__(self, *args: Any, **options: Any) -> Any:
        for value in (*args, *options.values()):
            if any(f"{kind.__module__}.{kind.__name__}" == "mosec.server.Server" for kind in type(value).__mro__):
                raise TypeError(f"{self!r} gets the server and may change it")
        result = Placeholder(f"{self._name}()")
        target = args[0] if len(args) == 1 and not options else None
        if isinstance(target, FunctionType):
            # The signature and the kind of the function stay visible, but the result of a call is unknown.
            return functools.wraps(target)(lambda *_args, **_options: result)
        if (
            isinstance(target, type)
            and getattr(sys.modules.get(target.__module__), target.__name__, None) is not target
        ):
            return target  # a decorator, because the class does not have its name yet
        return result

    def __mro_entries__(self, _bases: tuple[Any, ...]) -> tuple[type]:
        return (_BaseType(self._name, (), {"__init_subclass__": classmethod(_ignore_options)}),)

    def __bool__(self) -> bool:
        global _condition
        caller = sys._getframe(1)
        _condition = _condition or f"{self._name} at {caller.f_code.co_filename}:{caller.f_lineno}"
        return _truth

    def __eq__(self, other: object) -> Any:
        return self if isinstance(other, str | int | float | tuple) else NotImplemented

    def __hash__(self) -> int:
        return id(self)

    def __iter__(self) -> NoReturn:
        raise TypeError(f"the items of {self!r} are unknown")

    def __setitem__(self, _key: Any, _value: Any) -> None:
        pass

    def __exit__(self, *_error: Any) -> None:
        pass

    def _operate(self, *_operands: Any) -> "Placeholder":
        return self

    __getitem__ = __enter__ = __neg__ = __lt__ = __le__ = __gt__ = __ge__ = _operate


for _operator in _OPERATORS:
    setattr(Placeholder, f"__{_operator}__", Placeholder._operate)
    setattr(Placeholder, f"__r{_operator}__", Placeholder._operate)
