"""Codecs other than JSON and pickle. List a mixin before `Worker` in the base classes.

Most mixins need an extra package. For example, `pip install mosec-cluster[msgpack]` installs the package for
`MsgpackMixin`. If a package is missing, the error message contains the command that installs it.
"""

import importlib
from typing import Any

_MODULES = {
    "MsgpackMixin": "msgpack_worker",
    "NumBinIPCMixin": "numbin_worker",
    "OpenAIEmbeddingsMixin": "openai_worker",
    "PlasmaShmIPCMixin": "plasma_worker",
    "RedisShmIPCMixin": "redis_worker",
    "TypedMsgPackMixin": "typed_worker",
}
__all__ = list(_MODULES)


def __getattr__(name: str) -> Any:
    if name not in _MODULES:
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    return getattr(importlib.import_module(f"{__name__}.{_MODULES[name]}"), name)
