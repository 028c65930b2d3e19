"""Defines `Response`, with which a worker sets the status and headers, and `FileResponse`."""

import os
from collections.abc import Mapping
from typing import Any

from mosec import _old_names
from mosec.upload import UNKNOWN_TYPE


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


class FileResponse(Response):
    """A response with the content of a file. It reads the file at once, so you may delete or overwrite it afterwards.

    `filename`: makes browsers save the file under this name. `content_type`: by default, that of the extension of
    `filename` or `path`. `delete`: deletes the file when it has been read.
    """

    def __init__(
        self,
        path: str | os.PathLike[str],
        *,
        filename: str | None = None,
        content_type: str | None = None,
        headers: Mapping[str, Any] | None = None,
        delete: bool = False,
    ) -> None:
        with open(os.fspath(path), "rb") as file:
            try:
                body = file.read()
            finally:
                if delete:
                    os.unlink(path)
        super().__init__(body, 200, {**_file_headers(os.fsdecode(path), filename), **(headers or {})}, content_type)


def _file_headers(path: str, filename: str | None) -> dict[str, str]:
    import mimetypes  # most workers need neither module
    from urllib.parse import quote

    # The prefix keeps a name from being read as a URL. The type of `a.csv.gz` is not that of a table.
    guesses = (mimetypes.guess_type(f"./{name}") for name in (filename or path, path))
    headers = {"content-type": next((mime for mime, coding in guesses if mime and not coding), UNKNOWN_TYPE)}
    if filename:
        # The name may come from a client. curl reads only the first parameter (RFC 6266).
        plain = "".join(char if " " <= char <= "~" and char not in '"\\/%' else "_" for char in filename)
        exact = "" if plain == filename else f"; filename*=UTF-8''{quote(filename, safe='', errors='replace')}"
        headers["content-disposition"] = f'attachment; filename="{plain}"{exact}'
    return headers


_old_names.add_to(__name__)
