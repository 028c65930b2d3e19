"""Calls the optional class method `preload`. `Worker` does not define it, because existing classes use this name."""

import asyncio
import inspect
import json
from typing import Any

from mosec import _reflection
from mosec._spec import StageSpec
from mosec.log import internal_logger


def call(worker_class: Any, stage: StageSpec) -> None:
    """Passes those `args` of the stage that the method accepts. Only for stages with the setting."""
    found = inspect.getattr_static(worker_class, "preload", None)
    skipped = f"the server does not call {worker_class.__qualname__}.preload"
    if inspect.isfunction(found) or isinstance(found, staticmethod):
        internal_logger().warning("%s: to run it once for all workers, make it a `@classmethod`", skipped)
    if not isinstance(found, classmethod) or not callable(worker_class.preload):
        return
    signature, args = _reflection.signature(worker_class.preload), json.loads(stage.get("args", "{}"))
    if not any(parameter.kind is parameter.VAR_KEYWORD for parameter in signature.parameters.values()):
        args = {name: value for name, value in args.items() if name in signature.parameters}
    try:
        signature.bind(**args)
    except TypeError as error:
        internal_logger().warning("%s (%s): add its parameters to `args` of the stage", skipped, error)
        return
    if inspect.iscoroutine(result := worker_class.preload(**args)):
        asyncio.run(result)
