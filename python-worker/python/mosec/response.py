"""Defines `Response`, with which a worker sets the status and headers."""

from collections.abc import Mapping
from typing import Any

from mosec import _old_names


class Response:
    """Status, headers and an optional body. Return it instead of a result, or yield it before the first part.

    With a body, or with status 204 or 304, it is the complete response. Later stages of the route are skipped. A list
    as the value of a header sends the header several times.

    `body`: `bytes` are sent unchanged, a `str` as UTF-8, and other values through `serialize`. `status`: 200 to 599.
    `headers`: at most 100, with 64 KiB. `content-length` and headers of the connection, such as `transfer-encoding`,
    are ignored. `content_type`: by default `resp_mime_type`, or plain text for a `str`. For a `str`, types that start
    with `text/` get `; charset=utf-8`.
    """

    def __init__(
        self,
        body: Any = None,
        status: int = 200,
        headers: Mapping[str, Any] | None = None,
        content_type: str | None = None,
    ) -> None:
        self.body = body
        self.status = status
        self.headers = dict(headers or {})
        if content_type is not None:
            if isinstance(body, str) and content_type.startswith("text/") and "charset=" not in content_type.lower():
                content_type += "; charset=utf-8"
            self.headers["content-type"] = content_type


_old_names.add_to(__name__)
