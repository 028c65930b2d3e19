"""Opens the connections of `urllib`, which by itself can use neither SOCKS nor a proxy with TLS."""

import contextlib
import os
import select
import socket
import ssl
import threading
from http.client import HTTPConnection, HTTPException, HTTPResponse
from urllib.parse import unquote_to_bytes, urlsplit
from urllib.request import HTTPHandler, HTTPSHandler, Request

from mosec_downloader.credentials import basic_authorization
from mosec_downloader.errors import DownloadError
from mosec_downloader.proxies import Proxy, address_of, find_proxy

# For an interpreter that was built for another distribution, and so finds no certificates.
_SYSTEM_BUNDLES = ("/etc/ssl/certs/ca-certificates.crt", "/etc/pki/tls/cert.pem", "/etc/ssl/ca-bundle.pem")


class Connections(HTTPHandler, HTTPSHandler):
    def __init__(self) -> None:
        self._tls = _create_context()
        super().__init__(context=self._tls)

    def http_open(self, req: Request) -> HTTPResponse:
        url = urlsplit(req.full_url)
        if not (proxy := find_proxy(url)):
            return super().https_open(req) if url.scheme == "https" else super().http_open(req)
        host, port = address_of(url)
        with contextlib.ExitStack() as stack:
            try:
                stream = stack.enter_context(self._connect(proxy, req.timeout))
                if proxy.scheme.startswith("socks"):
                    _request_socks_tunnel(stream, proxy.login, host, port)
                elif url.scheme == "https":
                    _request_http_tunnel(stream, proxy.login, host, port)
                else:
                    req.selector = req.full_url
                    if proxy.login:
                        req.add_unredirected_header("Proxy-Authorization", basic_authorization(proxy.login))
            except (OSError, HTTPException) as error:
                raise OSError(f"cannot use the proxy {proxy.address[0]} of {proxy.variable}: {error}") from None
            stack.pop_all()
        if url.scheme == "https":
            stream = self._tls.wrap_socket(_as_plain_socket(stream), server_hostname=host)
        connection = HTTPConnection(host, port)
        connection.sock = stream
        return self.do_open(lambda *_arguments, **_options: connection, req)

    https_open = http_open

    def _connect(self, proxy: Proxy, timeout: float | None) -> socket.socket:
        stream = socket.create_connection(proxy.address, timeout)
        if proxy.scheme != "https":
            return stream
        try:
            return self._tls.wrap_socket(stream, server_hostname=proxy.address[0])
        except ssl.SSLCertVerificationError:
            raise
        except OSError:
            # Release 0.2.0 accepts `https://` for a proxy without TLS, as `urllib` does.
            return socket.create_connection(proxy.address, timeout)


def _create_context() -> ssl.SSLContext:
    """Trusts the certificates of all variables, because each version of `huggingface_hub` reads other ones."""
    bundle = os.environ.get("REQUESTS_CA_BUNDLE") or None
    try:
        is_directory = bundle and os.path.isdir(bundle)
        context = (
            ssl.create_default_context(capath=bundle) if is_directory else ssl.create_default_context(cafile=bundle)
        )
    except OSError as error:
        raise DownloadError(f"expected certificates in REQUESTS_CA_BUNDLE, but cannot read {bundle}: {error}") from None
    paths = [path for name in ("SSL_CERT_FILE", "SSL_CERT_DIR", "CURL_CA_BUNDLE") if (path := os.environ.get(name))]
    for path in paths if paths or bundle or context.cert_store_stats()["x509"] else _SYSTEM_BUNDLES:
        with contextlib.suppress(OSError):
            context.load_verify_locations(*((None, path) if os.path.isdir(path) else (path, None)))
    return context


def _request_http_tunnel(stream: socket.socket, login: str, host: str, port: int) -> None:
    target = f"[{host}]:{port}" if ":" in host else f"{host.encode('idna').decode()}:{port}"
    authorization = f"Proxy-Authorization: {basic_authorization(login)}\r\n" if login else ""
    stream.sendall(f"CONNECT {target} HTTP/1.1\r\nHost: {target}\r\n{authorization}\r\n".encode())
    with HTTPResponse(stream) as response:
        response.begin()
        if response.status != 200:
            raise OSError(f"it responds with status {response.status} {response.reason!r:.80}")


def _request_socks_tunnel(stream: socket.socket, login: str, host: str, port: int) -> None:
    """Follows RFC 1928 and RFC 1929. The proxy resolves the name."""

    def with_length(value: bytes) -> bytes:
        if len(value) > 255:
            raise OSError("SOCKS limits names and passwords to 255 bytes")
        return bytes([len(value)]) + value

    with stream.makefile("rb") as replies:
        stream.sendall(b"\5" + with_length(b"\0\2" if login else b"\0"))
        if (method := replies.read(2)) == b"\5\2":
            user, _, password = map(unquote_to_bytes, login.partition(":"))
            stream.sendall(b"\1" + with_length(user) + with_length(password))
            if replies.read(2)[1:] != b"\0":
                raise OSError("it rejects the user or the password")
        elif method != b"\5\0":
            raise OSError("it needs a password, or does not support SOCKS5")
        stream.sendall(b"\5\1\0\3" + with_length(host.encode("idna")) + port.to_bytes(2))
        reply = replies.read(5)
        if len(reply) < 5 or reply[1]:
            raise OSError(f"it refuses the connection with the SOCKS reply {reply[:2].hex()}")
        # Skips the rest of an IPv4 address, an IPv6 address or a name, and the port.
        replies.read({1: 3, 4: 15}.get(reply[3], reply[4]) + 2)


def _as_plain_socket(stream: socket.socket) -> socket.socket:
    """Relays a TLS connection through a thread, because `ssl` cannot wrap a socket twice."""
    if not isinstance(stream, ssl.SSLSocket):
        return stream
    near, far = socket.socketpair()
    near.settimeout(stream.gettimeout())

    def relay() -> None:
        with stream, far, contextlib.suppress(OSError):
            # The size exceeds a TLS record, so no data remains where `select` cannot see it.
            while data := (source := select.select([far, stream], [], [])[0][0]).recv(1 << 16):
                (far if source is stream else stream).sendall(data)

    threading.Thread(target=relay, daemon=True).start()
    return near
