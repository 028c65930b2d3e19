"""Errors that a worker raises to set the status and text of a response.

A subclass can set `code` and `msg`. The response body is `"{msg}: {str(error)}"`. For any other exception, the client
gets status 500 without details. The worker's log contains the details.

`code` is `BAD_REQUEST`, `VALIDATION_ERROR`, `INTERNAL_ERROR` or `TIMEOUT_ERROR` of `mosec.protocol.HTTPStatusCode`.
"""

import traceback
from collections.abc import Mapping
from http import HTTPStatus
from typing import Any

from mosec import _old_names
from mosec.protocol import HTTPStatusCode

# `http.client` has the same table, but its import would delay the start of every worker.
_REASONS = {status.value: status.phrase for status in HTTPStatus}


class MosecError(Exception):
    """Base class of errors whose text is sent to the client. Status 500."""

    code: HTTPStatusCode = HTTPStatusCode.INTERNAL_ERROR
    msg: str = "mosec error"


class ClientError(MosecError):
    """The request is invalid. Status 400."""

    code = HTTPStatusCode.BAD_REQUEST
    msg = "bad request"


class DecodingError(ClientError):
    """The request body could not be decoded. Status 400."""

    msg = "decoding error"


class ValidationError(MosecError):
    """The request was decoded, but its content is invalid. Status 422."""

    code = HTTPStatusCode.VALIDATION_ERROR
    msg = "request validation error"


class ServerError(MosecError):
    """The worker failed. Status 500."""

    msg = "internal error"


class EncodingError(ServerError):
    """The result could not be encoded. Status 500."""

    msg = "encoding error"


class HTTPError(MosecError):
    """An error with any status from 400 to 599, and optional headers.

    `detail` is the whole body: a `str` is sent as plain text, and other values as JSON. The default is the name of the
    status, such as `Not Found`.
    """

    def __init__(self, status: int, detail: Any = None, headers: Mapping[str, Any] | None = None) -> None:
        if not isinstance(status, int) or not 400 <= status <= 599:
            raise ValueError(f"expected 400 to 599 as the status of an HTTPError, found {status!r}: use a Response")
        super().__init__(status, detail)
        self.status = int(status)
        self.detail = _REASONS.get(status, "") if detail is None else detail
        self.headers = dict(headers or {})

    def __str__(self) -> str:
        return f"status {self.status}: {self.detail}"


class CallError(HTTPError):
    """A call to another stage has failed. If the caller does not catch it, its client gets the status and `detail`."""

    def __init__(
        self, status: int, detail: Any = None, headers: Mapping[str, Any] | None = None, *, stage: str = ""
    ) -> None:
        super().__init__(status, detail, headers)
        #: Name of the stage that was called.
        self.stage = stage

    def __str__(self) -> str:
        return f"the call to {self.stage or 'a stage'} failed with {super().__str__()}"


class MosecTimeoutError(BaseException):
    """`forward` exceeded the stage's time limit. Status 408.

    Not an `Exception`, so that `except Exception` in a worker does not catch it.
    """

    code = HTTPStatusCode.TIMEOUT_ERROR
    msg = "mosec timeout error"


# Response codes. Same numbers as `ErrorCode` in `crates/types/src/error.rs`.
OK = 0
BAD_REQUEST = 1
VALIDATION = 2
WORKER = 3
INFERENCE = 4
FORWARD_TIMEOUT = 5
# The payload begins with the status and headers, see `pack_head` in _responses/complete.py.
RESPONSE = 22

# Status of responses with these codes.
HTTP_STATUS = {OK: 200, BAD_REQUEST: 400, VALIDATION: 422, WORKER: 500, INFERENCE: 500, FORWARD_TIMEOUT: 408}

# Response text for errors whose details are only logged.
INFERENCE_TEXT = b"inference internal error"

_CODES = {
    HTTPStatusCode.OK: OK,
    HTTPStatusCode.BAD_REQUEST: BAD_REQUEST,
    HTTPStatusCode.VALIDATION_ERROR: VALIDATION,
    HTTPStatusCode.INTERNAL_ERROR: WORKER,
    HTTPStatusCode.TIMEOUT_ERROR: FORWARD_TIMEOUT,
}

# Responses with these codes are logged as errors, with a traceback. Others are logged at level info.
SERVER_ERRORS = (WORKER, INFERENCE, FORWARD_TIMEOUT)


def to_response(error: MosecError | MosecTimeoutError) -> tuple[int, str]:
    """Returns the code and text of the response to a request that failed with this error."""
    detail = str(error).replace("\n", " - ") or error.msg
    return _CODES.get(error.code, WORKER), f"{error.msg}: {detail}"


def summarize(error: BaseException) -> str:
    """Returns the error's type and text, as in the last line of its traceback."""
    return "".join(traceback.format_exception_only(error)).strip()


def add_cause(text: str, error: BaseException) -> str:
    """Adds the cause of `error` to `text`. Adds only the type of the cause if `text` already contains the rest."""
    cause = error.__cause__
    if cause is None:
        return text
    name, _, detail = summarize(cause).partition(": ")
    return f"{text} ({name})" if detail in text else f"{text} ({name}: {detail})"


globals().update({old: globals()[current] for old, current in _old_names.ERRORS.items()})
