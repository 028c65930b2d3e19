"""A registry of images with one repository of tags, which is also its own token server and HTTPS proxy."""

import base64
import contextlib
import hashlib
import json
import ssl
import subprocess
import threading
from collections.abc import Iterator
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Any
from urllib.parse import parse_qs, urlsplit

INDEX = "application/vnd.oci.image.index.v1+json"
PASSWORD = "p%41ss:wörd"
LOGIN = f"ann:{PASSWORD}"
ENCODED = base64.b64encode(LOGIN.encode()).decode()
REFRESH_TOKEN = "refresh-me"
#: The proxy responds for these hosts itself.
HOSTS = ("registry-1.docker.io", "registry.test")


class Registry(ThreadingHTTPServer):
    def __init__(self, certificate: Path) -> None:
        super().__init__(("127.0.0.1", 0), Handler)
        self.address = f"127.0.0.1:{self.server_port}"
        self.tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        self.tls.load_cert_chain(certificate, certificate.with_name("key"))
        #: `Basic`, `Bearer`, or empty for none.
        self.challenge = ""
        self.realm = f"http://{self.address}/token"
        self.is_private = False
        self.states_digest = True
        self.redirect = ""
        self.manifests: dict[str, bytes] = {}
        #: The method, the path and the header `Authorization`.
        self.requests: list[tuple[str, str, str]] = []
        # With these, no request leaves loopback, and no login of the user is read.
        self.env = {"SSL_CERT_FILE": str(certificate), "REGISTRY_AUTH_FILE": "", "REQUESTS_CA_BUNDLE": ""}
        for name, value in {"https": f"http://{self.address}", "http": f"http://{self.address}", "no": ""}.items():
            self.env |= {f"{name}_proxy": value, f"{name.upper()}_PROXY": value}
        for name in ("DOCKER_CONFIG", "XDG_CONFIG_HOME"):
            self.env[name] = str(certificate.parent)

    def push(self, path: str, tag: str = "latest", content: str = "") -> str:
        """Returns the digest."""
        body = json.dumps({"schemaVersion": 2, "annotations": {"content": path + content}}).encode()
        self.manifests[f"/v2/{path}/manifests/{tag}"] = body
        return _digest_of(body)


class Handler(BaseHTTPRequestHandler):
    server: Registry

    def do_CONNECT(self) -> None:
        self.server.requests.append((self.command, self.path, ""))
        if self.path.removesuffix(":443") not in HOSTS:
            return self._respond(502)
        self._respond(200)
        with contextlib.suppress(OSError), self.server.tls.wrap_socket(self.connection, server_side=True) as stream:
            Handler(stream, self.client_address, self.server)

    def do_GET(self) -> None:
        registry, authorization = self.server, self.headers.get("Authorization", "")
        registry.requests.append((self.command, self.path, authorization))
        if urlsplit(self.path).path == "/token":
            return self._issue_token(authorization)
        accepted = [f"Basic {ENCODED}", "Bearer of-ann"] + ([] if registry.is_private else ["Bearer anonymous"])
        if registry.challenge and authorization not in accepted:
            challenge = f'{registry.challenge} realm="{registry.realm}",service="a,b"'
            return self._fail(401, f"access denied for {authorization}", {"WWW-Authenticate": challenge})
        if registry.redirect:
            return self._respond(307, headers={"Location": registry.redirect + self.path})
        body = registry.manifests.get(self.path)
        if not body or INDEX not in self.headers.get("Accept", ""):
            return self._fail(404, "manifest unknown")
        digest = {"Docker-Content-Digest": _digest_of(body)} if registry.states_digest else {}
        self._respond(200, body, {"Content-Type": INDEX} | digest)

    do_HEAD = do_POST = do_GET  # noqa: N815 names of the base class

    def log_message(self, *_arguments: Any) -> None:
        pass

    def _issue_token(self, authorization: str) -> None:
        form = self.rfile.read(int(self.headers.get("Content-Length", 0))).decode()
        query = parse_qs(form or urlsplit(self.path).query)
        if query["service"] != ["a,b"] or not query["scope"][0].endswith(":pull"):
            self._fail(400, "invalid query")
        elif authorization == f"Basic {ENCODED}" or query.get("refresh_token") == [REFRESH_TOKEN]:
            self._respond(200, b'{"access_token": "of-ann"}')
        elif authorization or form:
            self._fail(401, f"wrong login {authorization}")
        else:
            self._respond(200, b'{"token": "anonymous"}')

    def _fail(self, status: int, message: str, headers: dict[str, str] | None = None) -> None:
        self._respond(status, json.dumps({"errors": [{"message": message}]}).encode(), headers)

    def _respond(self, status: int, body: bytes = b"", headers: dict[str, str] | None = None) -> None:
        self.send_response(status)
        for header in (headers or {}).items():
            self.send_header(*header)
        self.end_headers()
        if self.command != "HEAD":
            self.wfile.write(body)


@contextlib.contextmanager
def serve(directory: Path) -> Iterator[Registry]:
    directory.mkdir(exist_ok=True)
    names = ",".join(f"DNS:{host}" for host in HOSTS)
    command = "openssl req -x509 -newkey ed25519 -nodes -keyout key -out cert.pem -subj /CN=registry -addext"
    subprocess.run([*command.split(), f"subjectAltName={names}"], cwd=directory, check=True, capture_output=True)
    with Registry(directory / "cert.pem") as registry:
        threading.Thread(target=registry.serve_forever, args=(0.01,), daemon=True).start()
        try:
            yield registry
        finally:
            registry.shutdown()


def write_program(path: Path, script: str) -> None:
    path.write_text(f"#!/bin/sh\n{script}\n")
    path.chmod(0o755)


def _digest_of(body: bytes) -> str:
    return f"sha256:{hashlib.sha256(body).hexdigest()}"
