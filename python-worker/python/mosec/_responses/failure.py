"""Logs requests that fail, and selects the response."""

import asyncio
import json
import logging

from mosec import _native, errors
from mosec._hints.exceptions import add_hint
from mosec._hints.ipc import codec_advice
from mosec._responses import last_error
from mosec._responses.complete import pack_error
from mosec.errors import HTTPError, MosecError, MosecTimeoutError
from mosec.log import internal_logger

# Exceptions that fail a request. Others, such as SystemExit and KeyboardInterrupt, end the process.
FAILURES = (Exception, MosecTimeoutError, asyncio.CancelledError)
# More than `mosectl jobs` shows.
_EXCEPTION_BYTES = 300


def report(error: BaseException, label: str, request_ids: str) -> tuple[int, bytes]:
    """Logs an error and returns the response for its requests. The log of a server error includes the traceback.

    `label`: name of the worker in the log.
    """
    code, text, payload = errors.INFERENCE, "", errors.INFERENCE_TEXT
    if isinstance(error, (MosecError, MosecTimeoutError)):
        try:
            if isinstance(error, HTTPError):
                code, text, payload = errors.RESPONSE, " ".join(str(error).splitlines()), pack_error(error)
            else:
                code, text = errors.to_response(error)
                payload = text.encode("utf-8", "replace")
        except Exception as invalid:  # the user's error has an invalid `code`, `msg`, `__str__`, header or detail
            code, text, error = errors.INFERENCE, "", invalid
    add_hint(error)
    is_server_error = error.status >= 500 if isinstance(error, HTTPError) else code in errors.SERVER_ERRORS
    message = errors.add_cause(text or errors.summarize(error), error)
    if advice := codec_advice(error):  # not a note, because a `DecodingError` is logged without its traceback
        message += f"; help: {advice}"
    if is_server_error:
        last_error.report(message)
    internal_logger().log(
        logging.ERROR if is_server_error else logging.INFO,
        "%s %s",
        label,
        message,
        exc_info=error if is_server_error else None,
        extra={"request_id": request_ids},
    )
    return code, _native.mask_secrets(payload)


def for_operators(error: BaseException) -> bytes:
    """Returns the text that the job store keeps of an exception. It must never reach a client."""
    text = errors.add_cause(errors.summarize(error), error)
    return _native.mask_secrets(text.encode("utf-8", "replace"))[:_EXCEPTION_BYTES]


def message_of(body: str) -> str:
    """Returns the message in the JSON of an error, in the forms of common engines. Other texts stay as they are."""
    try:
        value = json.loads(body)
    except ValueError:
        return body
    while isinstance(value, dict):
        value = value.get("error") or value.get("message") or value.get("detail")
    return value if isinstance(value, str) else body
