"""Functions that several services use to raise errors and to write notes for the test."""

import os
from typing import Any

from mosec import ClientError, DecodingError, EncodingError, ServerError, ValidationError
from mosec.errors import MosecError, MosecTimeoutError
from mosec.protocol import HTTPStatusCode


class Quota(ClientError):
    """A user-defined error with its own text."""

    msg = "quota exceeded"


class Teapot(MosecError):
    """A user-defined error with its own status."""

    code = HTTPStatusCode.VALIDATION_ERROR
    msg = "teapot"


ERRORS: dict[str, type[BaseException]] = {
    kind.__name__: kind
    for kind in (
        ClientError,
        DecodingError,
        EncodingError,
        ServerError,
        ValidationError,
        MosecError,
        MosecTimeoutError,
        Quota,
        Teapot,
        KeyError,
        ValueError,
        ZeroDivisionError,
        SystemExit,
        KeyboardInterrupt,
    )
}


def make_error(kind: str, *arguments: Any) -> BaseException:
    """Creates an error. An argument that is a list, such as `["KeyError", "x"]`, becomes a nested error."""
    arguments = tuple(make_error(*argument) if isinstance(argument, list) else argument for argument in arguments)
    return ERRORS[kind](*arguments)


def write_note(name: str, line: str) -> None:
    """Appends a line to a file that the test reads with `Service.read_notes`."""
    file = os.open(os.path.join(os.environ["COMPAT_DIRECTORY"], name), os.O_WRONLY | os.O_APPEND | os.O_CREAT)
    try:
        os.write(file, line.encode() + b"\n")
    finally:
        os.close(file)
