"""Hints for results that other servers turn into responses."""

import functools
from typing import Any

from mosec._hints.lookup import by_class
from mosec.log import internal_logger

_RESPONSE = "return the content itself, or `mosec.Response(body, status, headers)`"
_STREAM = "write `yield` in `forward` for each part of the stream"
_PNG = 'with an `io.BytesIO`, and return `mosec.Response(buffer.getvalue(), content_type="image/png")`'
_FILE = "return `mosec.Response(data, content_type=...)` with the bytes of the file"
_ADVICE = {
    "starlette.Response": _RESPONSE,
    "werkzeug.Response": _RESPONSE,
    "starlette.StreamingResponse": _STREAM,
    "sse_starlette.EventSourceResponse": _STREAM,
    "starlette.RedirectResponse": 'return `mosec.Response(status=307, headers={"location": url})`',
    "starlette.FileResponse": "return `mosec.FileResponse(path)`",
    "_io._IOBase": _FILE,
    "PIL.Image": f'call `image.save(buffer, "PNG")` {_PNG}',
    "matplotlib.Figure": f"call `figure.savefig(buffer)` {_PNG}",
    "builtins.coroutine": "`await` it in an `async def forward`",
}


def advice(value: Any) -> str | None:
    """Returns the remedy for a value that cannot be encoded."""
    return by_class(type(value), _ADVICE)


def warn_about_status(result: tuple[Any, ...]) -> None:
    """Warns once if a result looks like Flask's `body, status`."""
    match result[:4]:
        case (dict() | str(), int(status)) | (dict() | str(), int(status), dict()) if (
            200 <= status <= 204 or 400 <= status <= 504
        ):
            _warn_once()


@functools.cache
def _warn_once() -> None:
    internal_logger().warning(
        "a tuple is sent as a JSON array with status 200: if its number is a status, return "
        "`mosec.Response(body, status)` (logged only once)"
    )


@functools.cache
def warn_about_path() -> None:
    """Warns once, because Cog and BentoML send the file of a returned path."""
    internal_logger().warning(
        "a path is sent as text: to send its file, return `mosec.FileResponse(path)` (logged only once)"
    )
