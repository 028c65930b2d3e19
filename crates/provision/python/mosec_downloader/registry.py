"""Finds the digest of a tag for crates/provision/src/containers/registry.rs. The output is a `Message` there."""

import hashlib
import json
import re

from mosec_downloader.errors import DownloadError
from mosec_downloader.registry_client import RefusedError, RegistryClient, Reply, UnreachableError, is_loopback
from mosec_downloader.registry_login import DEFAULT_REGISTRY, MalformedLoginError, canonical, find_logins
from mosec_downloader.web import is_same_server

_DEFAULT_API_HOST = "registry-1.docker.io"
# Without the first two, a registry responds with the manifest of one platform, or not at all.
_MANIFEST_TYPES = (
    "application/vnd.oci.image.index.v1+json",
    "application/vnd.docker.distribution.manifest.list.v2+json",
    "application/vnd.oci.image.manifest.v1+json",
    "application/vnd.docker.distribution.manifest.v2+json",
)


class _MissingError(RefusedError):
    """The registry has accepted a login, and still shows no such image."""


# The values of `Cause`, with subclasses first.
_CAUSES = {_MissingError: "missing", RefusedError: "refused", MalformedLoginError: "malformed_login"}


def main(request: str) -> None:
    try:
        print(json.dumps({"done": _Tag(**json.loads(request)).find()}))
    except (DownloadError, ValueError) as error:
        # Only a malformed URL of the registry raises `ValueError`, and its text may quote the URL.
        problem = str(error) if isinstance(error, DownloadError) else "the registry refers to an invalid URL"
        cause = next((name for kind, name in _CAUSES.items() if isinstance(error, kind)), "other")
        print(json.dumps({"failed": {"problem": problem, "cause": cause}}))


class _Tag:
    """`variable`: the name of the variable that may have the login. `reads_files`: whether those of the host count."""

    def __init__(self, registry: str, path: str, tag: str, variable: str | None, reads_files: bool = True) -> None:
        self._reads_files = reads_files
        self._registry, self._path, self._variable = canonical(registry), path, variable
        if self._registry == DEFAULT_REGISTRY:
            registry, self._path = _DEFAULT_API_HOST, path if "/" in path else f"library/{path}"
        self._url = f"https://{registry}/v2/{self._path}/manifests/{tag}"
        self._scope = f"repository:{self._path}:pull"
        self._client = RegistryClient(allows_http=is_loopback(self._url))

    def find(self) -> dict[str, object]:
        """Returns the fields of `Found`. Asks without a login first, which shows whether nodes need one."""
        reply = self._ask_first()
        if reply.status != 401:
            return {"digest": self._digest_of(reply), "login": None}
        try:
            anonymous = self._client.authorize(reply, self._scope, None)
            return {"digest": self._digest_of(self._ask(reply.url, anonymous)), "login": None}
        except RefusedError as error:
            # A server to which the registry redirects gets no login.
            if not is_same_server(self._url, reply.url):
                raise
            without_login = f"without a login, {error}"
        refused: list[str] = []
        problems: list[str] = []
        is_missing = False
        for login in find_logins(self._registry, self._path, self._variable, self._reads_files, problems):
            try:
                authorization = self._client.authorize(reply, self._scope, login)
                authorized = self._ask(reply.url, authorization)
                is_missing |= authorized.status == 404
                return {"digest": self._digest_of(authorized), "login": login.origin}
            except RefusedError as error:
                refused.append(f"with the login of {login.origin}, {error}")
        text = "; ".join((refused or [without_login]) + problems)
        raise _MissingError(text) if is_missing else RefusedError(text)

    def _ask_first(self) -> Reply:
        try:
            return self._ask(self._url)
        except UnreachableError:
            if not is_loopback(self._url):
                raise
        self._url = self._url.replace("https", "http", 1)
        return self._ask(self._url)

    def _ask(self, url: str, authorization: str = "") -> Reply:
        """Prefers HEAD, which does not count as a pull. Only GET has the manifest, or the reason for an error."""
        headers = {"Accept": ", ".join(_MANIFEST_TYPES)}
        if authorization:
            headers["Authorization"] = authorization
        reply = self._client.send("HEAD", url, headers)
        return reply if _stated_digest(reply) else self._client.send("GET", url, headers)

    def _digest_of(self, reply: Reply) -> str:
        if reply.status != 200:
            raise self._client.error_for(reply)
        if reply.fields().get("schemaVersion") == 2:
            return f"sha256:{hashlib.sha256(reply.body).hexdigest()}"
        if digest := _stated_digest(reply):
            return digest
        found = reply.headers.get_content_type()
        raise DownloadError(f"expected the manifest of an image from {self._registry}, found {found:.80}")


def _stated_digest(reply: Reply) -> str | None:
    """The header is optional, and some proxies remove it."""
    digest = reply.headers.get("Docker-Content-Digest", "")
    is_manifest = reply.status == 200 and reply.headers.get_content_type() in _MANIFEST_TYPES
    return digest if is_manifest and re.fullmatch("sha256:[0-9a-f]{64}", digest) else None
