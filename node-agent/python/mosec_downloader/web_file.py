"""One file on a web server, which its SHA-256 pins."""

import contextlib
import re
import string
from collections.abc import Iterator
from http.client import HTTPResponse
from urllib.parse import quote, unquote, urlsplit

from mosec_downloader.errors import DownloadError
from mosec_downloader.selection import is_relative
from mosec_downloader.source import Body, File, Model, Source
from mosec_downloader.web import AUTHORIZATION_VARIABLE, WebClient


class WebFile(Source):
    """`owner`: the pipeline. `variables`: those of the stage."""

    pins_sizes = False
    mismatch_advice = "restore the file, or deploy its new `sha256`"

    def __init__(self, model: Model, owner: str, variables: dict[str, str]) -> None:
        authorization = variables.get(AUTHORIZATION_VARIABLE, "")
        if not re.fullmatch("[ -~]*", authorization):
            raise DownloadError(f"{AUTHORIZATION_VARIABLE} has special characters: expected a value such as Bearer KEY")
        self._url, self._owner = quote(model.url, safe=string.punctuation), owner
        # The query may have a signature.
        self.name, self.pin = model.url.partition("?")[0], model.sha256
        self._client = self.retries = WebClient(self._url, is_interactive=False, authorization=authorization)
        #: The response that gave the size, until the download reads its body.
        self._unread: HTTPResponse | None = None

    def list_files(self) -> tuple[list[File], list[str]]:
        name = unquote(urlsplit(self._url).path).rpartition("/")[2]
        return [File(name if is_relative(name) else "model", self.retries.retry(self._size), self.pin.lower())], []

    def blob_key(self, file: File) -> str:
        # Anyone can name a hash, so it proves no access.
        return f"web:{self._owner} {file.digest}"

    @contextlib.contextmanager
    def open(self, file: File, byte_range: str) -> Iterator[Body]:
        if response := self._unread:
            self._unread = None
            with response:
                if not byte_range or byte_range.startswith("0-"):
                    yield Body(False, self._client.read(response))
                    return
        with self._client.open_body(self._url, byte_range) as body:
            yield body

    def _size(self) -> int:
        # A URL with a signature does not allow HEAD.
        response = self._client.open(self._url)
        if response.length is not None:
            self._unread = response
            return response.length
        with response:
            return sum(map(len, self._client.read(response)))
