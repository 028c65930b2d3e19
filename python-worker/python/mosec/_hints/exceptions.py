"""Hints for exceptions of user code."""

import contextlib
import errno
import inspect
import os
import re
import sys

from mosec import _native
from mosec._hints.lookup import by_class
from mosec._hints.offline import offline_advice
from mosec.log import format_traceback

# The attribute that has the status.
_STATUS = {
    "starlette.HTTPException": "status_code",
    "werkzeug.HTTPException": "code",
    "bentoml.BentoMLException": "error_code",
}
_REQUEST = "`forward` gets the decoded body as its argument; add a parameter `ctx` for the headers and the query"
_MODEL_DIR = (
    "only workers of a stage with `model_files` have this variable, so read it in `__init__`; "
    "a repository of the hub has it only on a cluster; for files of your own, write {'path': 'weights'}"
)
_BY_TEXT = {
    "Working outside of request context": _REQUEST,
    "'dict' object has no attribute '(json|get_json|body|form|files|headers|args|query_params)'": _REQUEST,
    "Working outside of application context": "a worker has no Flask app: return a value without `jsonify`",
    "'async for' requires .* got coroutine": "for the parts of a call, write `async for part in handle.stream(item)`",
    ".{0,80}(async_generator.* can't be|'async_generator' object is not iterable)": "read a stream with `async for`",
    ".{0,80}('coroutine'|\"coroutine\"|(not|type) coroutine|coroutine found)": "a call has no result yet: add `await`",
    "'Handle' object has no attribute": "write `await handle(item)`, or `async for part in handle.stream(item)`",
    r"Handle\.(__call__|stream)\(\)": "a call takes one item: put several values into a tuple or a dictionary",
    "'(Runtime|Engine)' object is not callable": "add the stage to `calls`, and call the handle that `__init__` gets",
    r"float\(\) argument .* not 'list'": "if `forward` expects a list of items, set `max_batch_size` above 1",
    "Can't get attribute .* on <module '[^']*__(mp_)?main__'|module '__(mp_)?main__' has no attribute": (
        "a pickle needs this name from the script that wrote it: define or import it at the top level of your script, "
        "or with a manifest or in tests, of the worker's module"
    ),
}


def describe_failed_start(error: BaseException) -> str:
    """Returns the traceback with the hint in its last line, because `mosectl status` shows only that line."""
    add_hint(error)
    return format_traceback(error).replace("\nhelp: ", "; help: ")


def add_hint(error: BaseException) -> None:
    """Adds the remedy to the notes of an error, if one is known. A program may raise the same object many times."""
    with contextlib.suppress(Exception):  # the user's error has an invalid `__str__` or attribute
        advice = _advice(error) or offline_advice(error) or _home_advice(error)
        if advice and (note := f"help: {advice}") not in getattr(error, "__notes__", ()):
            error.add_note(note)


def explain_exit() -> None:
    """Prints the remedy if a script has failed because it reads `MOSEC_MODEL_DIR` before any worker exists.

    It runs at the exit, because `sys.excepthook` belongs to the program.
    """
    error = getattr(sys, "last_value", None)
    if _lacks_model_dir(error) and not hasattr(error, "__notes__"):
        print(f"help: {_MODEL_DIR}", file=sys.stderr)


def _lacks_model_dir(error: object) -> bool:
    return isinstance(error, KeyError) and str(error).startswith("'MOSEC_MODEL_DIR")


def _home_advice(error: BaseException) -> str | None:
    """A container whose user has no entry in /etc/passwd gets `/` as its home. Libraries may wrap the error."""
    home = os.path.expanduser("~")
    for each in (error, error.__cause__ or error.__context__):
        if isinstance(each, OSError) and each.errno in (errno.EACCES, errno.EROFS) and not os.access(home, os.W_OK):
            path = str(each.filename)
            if path == home or path.startswith(os.path.join(home, ".")):
                return f"the home directory {home} is not writable: set HOME to a directory for the caches of libraries"
    return None


def _is_set_by_preload(error: AttributeError) -> bool:
    method = inspect.getattr_static(error.obj, "preload", None)
    return isinstance(method, classmethod) and error.name in method.__func__.__code__.co_names


def _advice(error: BaseException) -> str | None:
    if attribute := by_class(type(error), _STATUS):
        status = int(getattr(error, attribute) or 0)
        if status >= 400:
            return f"to respond with this status, raise `mosec.HTTPError({status}, detail)` instead"
        return "to set the status, return `mosec.Response(body, status, headers)` instead"
    if type(error).__name__ == "BdbQuit":
        return "to stop at a breakpoint, run `python server.py --debug` in a terminal"
    if _lacks_model_dir(error):
        return _MODEL_DIR
    if advice := _native.conda_hint(str(error)[:1000].encode(errors="replace").decode()):
        return advice
    models = os.environ.get("MOSEC_MODEL_DIR")
    if models and isinstance(error, FileNotFoundError) and not str(error.filename or models).startswith(models):
        return "if this file is one of `model_files`, open it in the directory os.environ['MOSEC_MODEL_DIR']"
    if isinstance(error, AttributeError) and _is_set_by_preload(error):
        return (
            "the class method `preload` runs only if the stage has `preload=True` (`preload: true` in a manifest), "
            "and `args` for all of its parameters"
        )
    if isinstance(error, AttributeError | RuntimeError | TypeError):
        return next((advice for pattern, advice in _BY_TEXT.items() if re.match(pattern, str(error))), None)
    invalid = "if the request is invalid, raise `mosec.ValidationError(text)` to respond with 422"
    return by_class(type(error), {"fastapi.RequestValidationError": invalid, "pydantic_core.ValidationError": invalid})
