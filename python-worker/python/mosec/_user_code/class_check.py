"""Compares the class that a worker has loaded with the one from which the specification of its stage was created.

A placeholder of `mosectl deploy` can hide a base class or a decorator, and a notebook keeps a class whose file has
changed. The type of requests is also checked here, because `mosectl deploy` cannot always check it.
"""

import json
import os
from typing import Any

from mosec._requests import typed
from mosec._responses.complete import mime_of
from mosec._spec import WorkerSpec
from mosec.log import internal_logger
from mosec.worker import SSEWorker, StepWorker, Worker, header_names, is_async, sends_parts, splits, yields

# Environment variable with the properties that were read, as JSON. Properties that are false or empty are left out,
# because the specification has a copy for each replica.
_VARIABLE = "MOSEC_INTERNAL_PROPERTIES"
# The same for the class that a standalone server has imported.
_IMPORTED = "MOSEC_INTERNAL_IMPORTED_PROPERTIES"
_DESCRIPTIONS = {
    "mime": "the content type of responses",
    "streaming": "being an SSEWorker",
    "yields": "`yield` in `forward`",
    "is_async": "`async def forward`",
    "steps": "being a StepWorker",
}


class ClassMismatchError(Exception):
    """A worker class differs from the one for which its stage was deployed."""


def properties(worker: type[Worker]) -> dict[str, Any]:
    """Returns the properties of a class on which the specification of its stage depends."""
    return {
        "mime": mime_of(worker),
        "streaming": issubclass(worker, SSEWorker),
        "yields": yields(worker),
        "is_async": is_async(worker),
        "steps": issubclass(worker, StepWorker),
        "request_headers": header_names(worker),
    }


def variables(worker: type[Worker]) -> dict[str, str]:
    """Returns the environment variables for `verify`."""
    read = {name: value for name, value in properties(worker).items() if value}
    return {_VARIABLE: json.dumps(read, separators=(",", ":"), default=repr)}


def imported_variables(worker: type[Worker]) -> dict[str, str]:
    """Same as `variables`, for the workers of this process."""
    return {_IMPORTED: variables(worker)[_VARIABLE]}


def feature_variables(worker: type[Worker]) -> dict[str, str]:
    """Returns a variable with the settings of a class that earlier releases ignore, see crates/types/src/feature.rs."""
    is_used = {"max_batch_cost": worker.max_batch_cost is not None, "split_request": splits(worker)}
    names = ",".join(name for name in is_used if is_used[name])
    return {"MOSEC_INTERNAL_FEATURES": names} if names else {}


def advice_variables(worker: type[Worker], stage: dict[str, Any]) -> dict[str, str]:
    """Returns `ASYNC_MARK` of crates/types/src/spec/stage.rs, if it applies to the specification of this stage."""
    slots = stage.get("max_concurrency") or stage["max_batch_size"]
    return {"MOSEC_INTERNAL_ASYNC": "1"} if slots == 1 and is_async(worker) else {}


def verify(worker: type[Worker], spec: WorkerSpec) -> None:
    """Raises an error if the class does not suit its stage."""
    if differences := _differences(worker, os.environ.get(_VARIABLE)):
        raise ClassMismatchError(
            f"{worker.__qualname__} differs from the class that `mosectl deploy` read without its packages: "
            f"{differences}. Set this in the class itself, or install the packages where you run mosectl"
        )
    if differences := _differences(worker, os.environ.pop(_IMPORTED, None)):
        problem = (
            f"{worker.__qualname__} differs from the class that the server has imported: {differences}. If its file "
            "has changed, restart the program or the kernel, or use `importlib.reload` and import the class again"
        )
        if sends_parts(worker) and not spec["stage"].get("max_concurrency"):  # every request would fail
            raise ClassMismatchError(problem)
        internal_logger().warning("%s", problem)
    if spec.get("is_first_stage"):
        typed.check(worker, spec["stage"]["max_batch_size"] > 1)


def _differences(worker: type[Worker], variable: str | None) -> str:
    """Describes how the real class differs from the properties in the value of a variable."""
    if variable is None:
        return ""
    read = json.loads(variable)
    return "; ".join(
        f"{_DESCRIPTIONS.get(name, name)} was read as {read.get(name, type(real)())!r}, but is {real!r}"
        for name, real in json.loads(json.dumps(properties(worker))).items()
        if (real or None) != read.get(name)
    )
