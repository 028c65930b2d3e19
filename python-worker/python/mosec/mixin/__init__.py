"""Other codecs, and the APIs of OpenAI, Cohere and Triton. List a mixin before `Worker` in the base classes.

Most mixins need an extra package. For example, `pip install mosec-cluster[msgpack]` installs the package for
`MsgpackMixin`. If a package is missing, the error message contains the command that installs it.
"""

import importlib.util
import sys
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from mosec.mixin._apis.chat import OpenAIChatMixin as OpenAIChatMixin
    from mosec.mixin._apis.chat_reply import ToolCall as ToolCall
    from mosec.mixin._apis.chat_request import ChatRequest as ChatRequest
    from mosec.mixin._apis.rerank import RerankMixin as RerankMixin
    from mosec.mixin._apis.speech import OpenAISpeechMixin as OpenAISpeechMixin
    from mosec.mixin._apis.speech import SpeechRequest as SpeechRequest
    from mosec.mixin._apis.transcription import OpenAITranscriptionMixin as OpenAITranscriptionMixin
    from mosec.mixin._apis.transcription import TranscriptionRequest as TranscriptionRequest
    from mosec.mixin.openai_worker import OpenAIEmbeddingsMixin as OpenAIEmbeddingsMixin
    from mosec.mixin.tensor_worker import TensorMixin as TensorMixin

_MODULES = {
    "ChatRequest": "_apis.chat_request",
    "MsgpackMixin": "msgpack_worker",
    "NumBinIPCMixin": "numbin_worker",
    "OpenAIChatMixin": "_apis.chat",
    "OpenAIEmbeddingsMixin": "openai_worker",
    "OpenAISpeechMixin": "_apis.speech",
    "OpenAITranscriptionMixin": "_apis.transcription",
    "PlasmaShmIPCMixin": "plasma_worker",
    "RedisShmIPCMixin": "redis_worker",
    "RerankMixin": "_apis.rerank",
    "SpeechRequest": "_apis.speech",
    "TensorMixin": "tensor_worker",
    "ToolCall": "_apis.chat_reply",
    "TranscriptionRequest": "_apis.transcription",
    "TypedMsgPackMixin": "typed_worker",
}
# Importing these mixins fails without their packages, so `import *` then omits them.
_PACKAGES = {"MsgpackMixin": "msgpack", "TypedMsgPackMixin": "msgspec"}


def _is_installed(package: str) -> bool:
    return bool(sys.modules.get(package) or importlib.util.find_spec(package))


__all__ = [name for name in _MODULES if name not in _PACKAGES or _is_installed(_PACKAGES[name])]


def __getattr__(name: str) -> Any:
    if name not in _MODULES:
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    return getattr(importlib.import_module(f"{__name__}.{_MODULES[name]}"), name)
