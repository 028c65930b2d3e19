"""Serves machine-learning models. Write `Worker` classes, add them to a `Server` and run the script.

The API is compatible with MOSEC, so existing services run unchanged.

Users import from this module, `errors`, `mixin`, `protocol` and `testing`. The other modules without an underscore have
fixed names, because MOSEC has them, programs start them or pickles refer to them. The rest is internal.

- A script describes and serves its service: `server`, `runtime`, `_service`, `_engines`, `_modes`.
- Its options: `args`, `env`, `_options`.
- A worker process starts in `runner`, with `_process` and `_user_code`. It then runs `_batching` or `_independent`.
- The data of a request: `_facts`, `_requests`, `_results`, `_responses`. Its calls to other stages: `_calls`.
- Tests of services: `testing`, `_batch_check`.
- Messages: `log`, `_streams`, and `_hints` for common mistakes.
- Commands start in the package `_mosec_commands`, and `mosectl deploy` reads code with `inspect`.
"""

import atexit as _atexit
import sys

if sys.version_info < (3, 11):  # the stable ABI supports the buffer protocol since 3.11  # noqa: UP036 - pip's own check can be bypassed
    raise ImportError("mosec-cluster needs Python 3.11 or later")

from mosec import _old_names
from mosec._batching.keys import batch_key
from mosec._calls.handle import Handle
from mosec._calls.kept import keep_task
from mosec._hints.exceptions import explain_exit as _explain_exit
from mosec._options.secret import Secret
from mosec.context import Context
from mosec.errors import CallError, ClientError, DecodingError, EncodingError, HTTPError, ServerError, ValidationError
from mosec.log import get_logger
from mosec.response import FileResponse, Response
from mosec.runtime import Runtime
from mosec.server import Server
from mosec.upload import Upload
from mosec.worker import Done, SSEWorker, StepWorker, WebSocketWorker, Worker

__all__ = [
    "CallError",
    "ClientError",
    "Context",
    "DecodingError",
    "Done",
    "EncodingError",
    "FileResponse",
    "HTTPError",
    "Handle",
    "Response",
    "Runtime",
    "SSEWorker",
    "Secret",
    "Server",
    "ServerError",
    "StepWorker",
    "Upload",
    "ValidationError",
    "WebSocketWorker",
    "Worker",
    "batch_key",
    "get_logger",
    "keep_task",
]

_atexit.register(_explain_exit)
sys.meta_path.append(_old_names.ModuleFinder())
globals()["__getattr__"] = _old_names.module_attribute  # hidden from type checkers, which would accept any name
