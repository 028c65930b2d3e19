"""One file on a web server, which its SHA-256 pins."""

import contextlib
import re
import string
from collections.abc import Iterator
from http.client import HTTPException, HTTPResponse
from urllib.error import HTTPError
from urllib.parse import quote, unquote, urlsplit

from mosec_downloader.errors import DownloadError
from mosec_downloader.selection import is_relative
from mosec_downloader.source import UNKNOWN_SIZE, Body, File, Model, Source
from mosec_downloader.web import REFUSALS, WebClient, explain_common_status

# The variable of a stage with the header for its URLs.
AUTHORIZATION_VARIABLE = "MODEL_FILES_AUTHORIZATION"
# The reason in the XML of an object store, or in the JSON of an API. Other fields repeat the signature of the request.
_REASON = re.compile(r'<(?:Code|Message|Details|AuthenticationErrorDetail)>([^<\n]+)|"message": ?"([^"]+)')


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
        self._client = self.retries = _FileServer(self._url, authorization)
        #: The response that gave the size, until the download reads its body.
        self._unread: HTTPResponse | None = None

    def list_files(self) -> tuple[list[File], list[str]]:
        # A URL with a signature does not allow HEAD.
        response = self._unread = self.retries.retry(lambda: self._client.open(self._url))
        name = unquote(urlsplit(self._url).path)
        if self._client.is_release_asset:
            name = response.headers.get_filename(name)  # the URL has only a number
        name = name.rpartition("/")[2]
        if response.headers.get_content_type() == "text/html":
            self.mismatch_advice = (
                "the server has sent a web page, such as a login or a preview: use the file's own URL"
            )
        size = UNKNOWN_SIZE if response.length is None else response.length
        return [File(name if is_relative(name) else "model", size, self.pin.lower())], []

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


class _FileServer(WebClient):
    def __init__(self, url: str, authorization: str) -> None:
        super().__init__(url, is_interactive=False, authorization=authorization)
        self.is_release_asset = bool(re.search("/releases/assets/[0-9]+$", urlsplit(url).path))
        # Without this header, GitHub sends a description of the asset. With it, it refuses to send archives.
        self._accept = "application/octet-stream" if self.is_release_asset else ""

    def _explain_status(self, error: HTTPError, origin: str) -> DownloadError:
        reason, url = self._read_reason(error), urlsplit(self.endpoint)
        text = f"{origin} responds with status {error.code}" + (f" ({reason!r})" if reason else "")
        fix = f"check `url`, and {AUTHORIZATION_VARIABLE} in `env` if the file is private"
        if error.code in (400, 403) and re.search(r"\b(sig|signature)=", url.query, re.IGNORECASE):
            fix = "if the signed URL has expired, deploy a new one"
        elif error.code in REFUSALS and "/releases/download/" in url.path:
            fix += "; a private asset on GitHub needs the `apiUrl` that `gh release view --json assets` prints"
        return explain_common_status(error, text) or DownloadError(f"{text}: {fix}")

    def _read_reason(self, error: HTTPError) -> str:
        try:
            body = error.read(8192).decode(errors="replace")
        except (OSError, HTTPException):
            return ""
        reason = ": ".join(map("".join, _REASON.findall(body)))
        values = [pair.partition("=")[2] for pair in urlsplit(self.endpoint).query.split("&")]
        for value in [*values, *map(unquote, values), *self._authorization.split()]:
            if len(value) >= 8:  # shorter ones are no credentials
                reason = reason.replace(value, "***")
        return reason[:400]
