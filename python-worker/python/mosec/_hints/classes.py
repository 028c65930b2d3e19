"""Hints for classes and objects that were written for another server."""

import inspect
from typing import Any

from mosec._hints.lookup import by_class

DERIVE = "derive a class from `mosec.Worker`, load the model in `__init__`, and handle requests in `forward`"
_ENGINE = "serve a web app with `append_engine`, or with `engine` in a manifest"
_RAY = f"remove `@serve.deployment` and `bind`, {DERIVE}"
_ADVICE = {
    "starlette.Starlette": _ENGINE,
    "flask.Flask": _ENGINE,
    "litserve.LitAPI": "derive from `mosec.Worker`, move `setup` into `__init__`, and rename `predict` to `forward`",
    "ray.Deployment": _RAY,
    "ray.Application": _RAY,
    "_bentoml_sdk.Service": f"remove `@bentoml.service` and `@bentoml.api`, {DERIVE}",
}
_IN_INIT = "call it in `__init__`"
_IN_FORWARD = "call it in `forward`"
# Methods that other servers call, by their name or by the attribute that a decorator sets.
_HOOKS = {
    "setup": _IN_INIT,
    "reconfigure": "pass settings to `__init__` with `args` of the stage",
    "decode_request": f"{_IN_FORWARD}, or override `deserialize`, which gets bytes",
    "encode_response": f"{_IN_FORWARD}, or override `serialize`, which returns bytes",
    "batch": _IN_FORWARD,
    "unbatch": _IN_FORWARD,
    "authorize": f"{_IN_FORWARD}, or require API keys",
    "check_health": f"{_IN_FORWARD}, and use `sys.exit` to have the worker replaced",
    "__bentoml_startup_hook__": _IN_INIT,
    "__bentoml_shutdown_hook__": "call it in `close`",
}


def advice(value: Any) -> str | None:
    """Returns the remedy for a value that is not a complete worker class."""
    if not isinstance(value, type):
        instance = f"pass the class `{type(value).__name__}` instead of an instance, and its arguments as `args`"
        return by_class(type(value), _ADVICE | {"mosec.Worker": instance})
    if "forward" in getattr(value, "__abstractmethods__", ()):
        return next((f"rename `{name}` to `forward`" for name in ("predict", "__call__") if name in dir(value)), None)
    return by_class(value, _ADVICE)


def hooks(worker: type) -> dict[str, str]:
    """Returns the methods that only other servers call, each with its remedy."""
    return {
        name: _HOOKS[key]
        for base in worker.__mro__
        for name, method in vars(base).items()
        if inspect.isfunction(method) and name != "close"
        for key in (name, *vars(method))
        if key in _HOOKS
    }
