"""Sends requests to a registry of images, and responds to its challenges."""

import contextlib
import ipaddress
import json
import re
import ssl
from collections.abc import Mapping
from email.message import Message
from http.client import HTTPException, HTTPResponse
from typing import Any, NamedTuple
from urllib.parse import urlencode, urljoin, urlsplit
from urllib.request import HTTPHandler, HTTPSHandler, OpenerDirector, Request

from mosec_downloader.connections import Connections
from mosec_downloader.errors import DownloadError, TemporaryError
from mosec_downloader.registry_login import Login
from mosec_downloader.retries import Retries
from mosec_downloader.web import REFUSALS, is_same_server, origin_of

# Registries accept no larger manifest.
_MAX_BODY_BYTES = 4 << 20
_MAX_REDIRECTS = 5
_MAX_REASON_CHARS = 200
_PARAMETER = re.compile(r'(\w+)\s*=\s*(?:"([^"]*)"|([^\s,]*))')


class Reply(NamedTuple):
    #: The URL that has responded, after all redirects.
    url: str
    status: int
    headers: Message
    body: bytes

    def fields(self) -> dict[str, Any]:
        """Returns an empty object if the body is not a JSON object."""
        with contextlib.suppress(ValueError):
            if isinstance(value := json.loads(self.body), dict):
                return value
        return {}


class RefusedError(DownloadError):
    """A response that other credentials may change."""


class UnreachableError(DownloadError):
    """A connection has failed, for another reason than its certificate."""


class _Connections(Connections):
    """Uses no proxy for loopback, because it would reach another host, and could read the credentials."""

    def http_open(self, req: Request) -> HTTPResponse:
        if not is_loopback(req.full_url):
            return super().http_open(req)
        return HTTPSHandler.https_open(self, req) if req.type == "https" else HTTPHandler.http_open(self, req)

    https_open = http_open


class RegistryClient(Retries):
    """`allows_http`: whether servers on loopback need no TLS. All others always do."""

    def __init__(self, allows_http: bool) -> None:
        super().__init__(is_interactive=True)
        self._allows_http = allows_http
        self._secrets: list[str] = []
        self._opener = OpenerDirector()
        self._opener.add_handler(_Connections())

    def send(self, method: str, url: str, headers: Mapping[str, str], body: bytes | None = None) -> Reply:
        """Follows redirects, unless there is a body. Only the server of `url` gets the header `Authorization`."""
        for _ in range(_MAX_REDIRECTS):
            request = Request(self._checked(url), body, {**headers, "User-Agent": "mosec"}, method=method)
            reply = self._send_with_retries(request)
            if body or reply.status not in (301, 302, 303, 307, 308):
                return reply
            url = urljoin(url, reply.headers.get("Location", ""))
            if not is_same_server(reply.url, url):
                headers = {name: value for name, value in headers.items() if name != "Authorization"}
        raise DownloadError(f"{origin_of(url)} keeps redirecting")

    def authorize(self, refusal: Reply, scope: str, login: Login | None) -> str:
        """Returns the header `Authorization` that the challenge of `refusal` asks for."""
        if login:
            self._secrets += [login.encoded, login.password]
        challenges = ", ".join(refusal.headers.get_all("WWW-Authenticate", []))
        if bearer := re.search(r"(?:^|,)\s*bearer\s(.*)", challenges, re.IGNORECASE | re.DOTALL):
            # The first value counts, because another challenge may follow.
            found = reversed(_PARAMETER.findall(bearer[1]))
            parameters = {name.lower(): quoted or plain for name, quoted, plain in found}
            return f"Bearer {self._fetch_token(parameters, scope, login)}"
        if not login:
            raise self.error_for(refusal)
        return f"Basic {login.encoded}"

    def error_for(self, reply: Reply) -> DownloadError:
        fields = reply.fields()
        errors = fields.get("errors")
        first = errors[0] if isinstance(errors, list) and errors and isinstance(errors[0], dict) else fields
        reason = str(first.get("message") or first.get("details") or first.get("code") or first.get("error") or "")
        for secret in filter(None, self._secrets):
            reason = reason.replace(secret, "***")
        text = f"{origin_of(reply.url)} responds with status {reply.status}"
        if reason:
            text += f" ({' '.join(reason.split())[:_MAX_REASON_CHARS]})"
        return RefusedError(text) if reply.status in REFUSALS else DownloadError(text)

    def _fetch_token(self, challenge: Mapping[str, str], scope: str, login: Login | None) -> str:
        if not (realm := challenge.get("realm")):
            raise DownloadError("the registry asks for a token, but names no server that issues it")
        query = [("scope", each) for each in (challenge.get("scope") or scope).split()]
        if service := challenge.get("service"):
            query.append(("service", service))
        if login and login.is_refresh_token:
            query += [("grant_type", "refresh_token"), ("client_id", "mosec"), ("refresh_token", login.password)]
            reply = self.send("POST", realm, {}, urlencode(query).encode())
        else:
            headers = {"Authorization": f"Basic {login.encoded}"} if login else {}
            reply = self.send("GET", f"{realm}{'&' if '?' in realm else '?'}{urlencode(query)}", headers)
        if reply.status != 200:
            error = self.error_for(reply)
            # OAuth uses 400 for an expired token.
            raise RefusedError(str(error)) if reply.status == 400 else error
        token = reply.fields().get("token") or reply.fields().get("access_token")
        if not isinstance(token, str) or not re.fullmatch("[!-~]+", token):
            raise DownloadError(f"{origin_of(reply.url)} has returned no valid token")
        self._secrets.append(token)
        return token

    def _checked(self, url: str) -> str:
        scheme = urlsplit(url).scheme
        if scheme != "https" and not (scheme == "http" and self._allows_http and is_loopback(url)):
            raise DownloadError(
                f"the registry refers to {origin_of(url)}, but only registries on loopback may omit TLS"
            )
        return url

    def _send_with_retries(self, request: Request) -> Reply:
        def attempt() -> Reply:
            reply = self._send_once(request)
            # Some servers use 501 for HEAD.
            if reply.status in (408, 429, 500, 502, 503, 504):
                pause = re.fullmatch("[0-9]+", reply.headers.get("Retry-After", ""))
                raise TemporaryError(str(self.error_for(reply)), float(pause[0]) if pause else 0)
            return reply

        return self.retry(attempt)

    def _send_once(self, request: Request) -> Reply:
        origin = origin_of(request.full_url)
        try:
            with self._opener.open(request, timeout=self.timeout) as response:
                body = response.read(_MAX_BODY_BYTES + 1)
        except (OSError, HTTPException) as error:
            reason = getattr(error, "reason", error)
            text = f"the connection to {origin} has failed: {reason}"
            if isinstance(reason, ssl.SSLCertVerificationError) or "CERTIFICATE_VERIFY_FAILED" in text:
                raise DownloadError(f"{text}: set SSL_CERT_FILE to the certificate of its authority") from None
            if "WRONG_VERSION_NUMBER" in text:
                text += ": only registries on loopback may omit TLS"
            raise UnreachableError(text) from None
        if len(body) > _MAX_BODY_BYTES:
            raise DownloadError(f"{origin} responds with more than {_MAX_BODY_BYTES} bytes")
        return Reply(request.full_url, response.status, response.headers, body)


def is_loopback(url: str) -> bool:
    host = urlsplit(url).hostname or ""
    with contextlib.suppress(ValueError):
        return ipaddress.ip_address(host).is_loopback
    return host == "localhost"
