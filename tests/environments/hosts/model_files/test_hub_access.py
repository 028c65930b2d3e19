"""The downloader reaches a hub with the proxies, certificates and tokens that `huggingface_hub` accepts."""

import base64
import contextlib
import importlib
import json
import os
import select
import socket
import ssl
import subprocess
import threading
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from urllib.parse import urlsplit

import pytest
from kit import ROOT

LOGIN, BASIC = "me:p%40ss", "Basic " + base64.b64encode(b"me:p@ss").decode()


class Handler(BaseHTTPRequestHandler):
    """A hub that returns the headers of a request unless it has `replies`, and a proxy for HTTP and SOCKS5."""

    def handle(self):
        if self.rfile.peek(1)[:1] == b"\x16":
            return self.wfile.write(b"HTTP/1.0 400 No TLS\r\n\r\n")
        if self.rfile.peek(1)[:1] != b"\5":
            return super().handle()
        assert self.rfile.read(4) == b"\5\2\0\2"
        self.wfile.write(b"\5\2")
        assert self.rfile.read(9) == b"\1\2me\4p@ss"
        self.wfile.write(b"\1\0")
        assert self.rfile.read(14) == b"\5\1\0\3\x09127.0.0.1"
        return self.tunnel(int.from_bytes(self.rfile.read(2)), b"\5\0\0\1" + bytes(6))

    def do_CONNECT(self):
        if self.headers["Proxy-Authorization"] != BASIC:
            return self.send_error(407)
        return self.tunnel(int(self.path.split(":")[1]), b"HTTP/1.1 200 OK\r\n\r\n")

    def tunnel(self, port, reply):
        self.server.requests += 1
        with socket.create_connection(("127.0.0.1", port)) as hub, contextlib.suppress(OSError):
            self.wfile.write(reply)
            while data := (source := select.select([hub, self.request], [], [])[0][0]).recv(1 << 16):
                (self.request if source is hub else hub).sendall(data)

    def do_GET(self):
        self.server.requests += 1
        echo = json.dumps({"path": self.path, "padding": " " * 500_000, **self.headers})
        status, headers, body = self.server.replies.pop(0) if self.server.replies else (200, {}, echo)
        self.send_response_only(status)
        for header in (headers | {"Content-Length": len(body)}).items():
            self.send_header(*header)
        self.end_headers()
        self.wfile.write(body.encode())


@pytest.fixture(scope="module")
def certificate(tmp_path_factory):
    directory = tmp_path_factory.mktemp("certificate")
    command = "openssl req -x509 -newkey ed25519 -nodes -keyout key -out cert.pem -subj /CN=hub"
    subprocess.run([*command.split(), "-addext", "subjectAltName=IP:127.0.0.1"], cwd=directory, check=True)
    subprocess.run(["openssl", "rehash", directory], check=True)
    return directory / "cert.pem"


@pytest.fixture
def serve(certificate):
    def start(scheme="http", *replies):
        server = stack.enter_context(ThreadingHTTPServer(("127.0.0.1", 0), Handler))
        if scheme == "https":
            context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
            context.load_cert_chain(certificate, certificate.with_name("key"))
            server.socket = context.wrap_socket(server.socket, server_side=True)
        server.host, server.replies, server.requests = f"127.0.0.1:{server.server_port}", list(replies), 0
        server.url = f"{scheme}://{server.host}"
        threading.Thread(target=server.serve_forever, args=[0.01], daemon=True).start()
        stack.callback(server.shutdown)
        return server

    with contextlib.ExitStack() as stack:
        yield start


@pytest.fixture(autouse=True)
def get(monkeypatch, tmp_path, certificate):
    for name in list(os.environ):
        if name.startswith(("HF_", "HUGGING", "SSL_")) or name.upper().endswith(("_PROXY", "_CA_BUNDLE")):
            monkeypatch.delenv(name)
    monkeypatch.syspath_prepend(ROOT / "crates/provision/python")
    module = importlib.import_module("mosec_downloader.hub")
    monkeypatch.setattr("mosec_downloader.retries._PAUSES", ())

    def get(url, **variables):
        """Returns the response, or the text of the error."""
        defaults = {"HF_ENDPOINT": url, "HF_HOME": tmp_path, "SSL_CERT_FILE": certificate}
        for name, value in (defaults | variables).items():
            monkeypatch.setenv(name, str(value))
        try:
            hub = module.Hub(uses_login=True, is_interactive=False)
            return hub.get_json(f"{hub.endpoint}/api")[0]
        except module.DownloadError as error:
            return str(error)

    return get


@pytest.mark.parametrize("hub_scheme", ["http", "https"])
@pytest.mark.parametrize(
    ("prefix", "scheme"), [("", "http"), ("https://", "https"), ("https://", "http"), ("socks5://", "http")]
)
def test_all_proxy(get, serve, hub_scheme, prefix, scheme):
    hub, proxy = serve(hub_scheme), serve(scheme)
    seen = get(hub.url, ALL_PROXY=f"{prefix}{LOGIN}@{proxy.host}")
    assert proxy.requests == 1 and seen["Host"] == hub.host
    expected = ("/api", None) if hub_scheme == "https" or "socks" in prefix else (f"{hub.url}/api", BASIC)
    assert (seen["path"], seen.get("Proxy-Authorization")) == expected


def test_errors_name_the_variable_of_the_proxy_without_its_password(get, serve):
    hub, proxy = serve("https"), serve()
    assert "expected ALL_PROXY to be http://" in get(hub.url, ALL_PROXY=f"ftp://{proxy.host}")
    error = get(hub.url, https_proxy=f"http://me:wr/ong@{proxy.host}")
    assert "HTTPS_PROXY: it responds with status 407" in error and "wr/ong" not in error


@pytest.mark.parametrize(
    ("host", "matching", "others"),
    [
        (
            "hub.a.test",
            ["b, *", "A.test", ".a.test", "*.a.test", "https://hub.a.test", "a.test:443"],
            ["", "b.a.test", "a.test:80", "http://a.test", "::1,["],
        ),
        ("127.0.0.2", ["127.0.0.2", "127.0.0.0/8"], ["127.0.0.1", "127.1.0.0/16"]),
        ("[::1]", ["::1", "[::1]"], ["127.0.0.1"]),
    ],
)
def test_no_proxy(monkeypatch, host, matching, others):
    from mosec_downloader.proxies import find_proxy

    monkeypatch.setenv("all_proxy", "localhost:1")
    for value in matching + others:
        monkeypatch.setenv("NO_PROXY", value)
        assert (find_proxy(urlsplit(f"https://{host}")) is None) == (value in matching), value


def test_certificates(get, serve, certificate):
    hub = serve("https")
    assert "set SSL_CERT_FILE" in get(hub.url, SSL_CERT_FILE="")
    assert get(hub.url, SSL_CERT_FILE="", CURL_CA_BUNDLE=certificate)["path"]
    assert get(hub.url, SSL_CERT_FILE="", CURL_CA_BUNDLE="", REQUESTS_CA_BUNDLE=certificate.parent)["path"]


def test_each_source_of_a_token_overrides_the_previous_one(get, serve, tmp_path):
    hub = serve()
    assert "Authorization" not in get(hub.url, HF_HUB_DOWNLOAD_TIMEOUT=0)
    (tmp_path / "saved").write_text("saved\r\n")
    for variables, token in [
        ({"HF_TOKEN_PATH": "$HF_HOME/saved"}, "saved"),
        ({"HUGGING_FACE_HUB_TOKEN": "old", "HF_TOKEN": ""}, "old"),
        ({"HF_TOKEN": " new\n"}, "new"),
    ]:
        assert get(hub.url, **variables)["Authorization"] == f"Bearer {token}"
    assert get(f"http://{LOGIN}@{hub.host}")["Authorization"] == BASIC


def test_the_library_renews_and_exchanges_tokens(get, serve, tmp_path, monkeypatch):
    def issue_token(handler):
        handler.rfile.read(int(handler.headers["Content-Length"]))
        handler.server.replies.append((200, {}, json.dumps({"access_token": tokens.pop(0)})))
        handler.do_GET()

    monkeypatch.setattr(Handler, "do_POST", issue_token, raising=False)
    hub, tokens = serve(), ["renewed", "exchanged"]
    (tmp_path / "token").write_text("expired")
    (tmp_path / "stored_tokens").write_text("[login]\nhf_token = expired\nrefresh_token = a\nexpires_at = 1\n")
    assert get(hub.url, HF_HUB_DISABLE_TELEMETRY=1)["Authorization"] == "Bearer renewed"
    assert get(hub.url, HF_OIDC_RESOURCE="a/b", HF_OIDC_ID_TOKEN="id")["Authorization"] == "Bearer exchanged"


def test_a_disabled_token_is_sent_only_after_a_refusal(get, serve):
    assert "Authorization" not in get(serve().url, HF_TOKEN="mine", HF_HUB_DISABLE_IMPLICIT_TOKEN="True")
    assert get(serve("http", (401, {}, "")).url)["Authorization"] == "Bearer mine"


def test_a_redirect_keeps_the_token_only_for_the_hub(get, serve, monkeypatch):
    public, storage = serve(), serve()
    monkeypatch.setattr("mosec_downloader.web.PUBLIC_HUB", public.url)
    for target, token, expected in [
        ("/renamed", "mine", "Bearer mine"),
        (public.url, "hf_mine", "Bearer hf_mine"),
        (public.url, "mine", None),
        (storage.url, "hf_mine", None),
    ]:
        mirror = serve("http", (308, {"Location": target}, ""))
        assert get(mirror.url, HF_TOKEN=token).get("Authorization") == expected


@pytest.mark.parametrize(
    ("reply", "expected"),
    [
        ((403, {"X-Error-Code": "GatedRepo", "X-Error-Message": "In review"}, ""), "'In review': request access"),
        ((401, {}, '{"error": "Token mine has expired"}'), "Token *** has expired"),
        ((429, {"X-Error-Code": "EgressLimitReached"}, ""), "download quota"),
        ((503, {}, "Back\nsoon\x1b"), r"503 and the reason 'Back soon\x1b'"),
        ((404, {"Content-Type": "text/html"}, "<html>"), "404: check the name"),
    ],
)
def test_errors_have_the_reason_of_the_hub(get, serve, reply, expected):
    assert expected in get(serve("http", reply).url, HF_TOKEN="mine")
