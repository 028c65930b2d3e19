"""Tests the flags for public services with real clients: directly over TLS, and behind nginx."""

import asyncio
import json
import os
import re
import shutil
import signal
import ssl
import subprocess
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager
from http.client import HTTPResponse, HTTPSConnection
from pathlib import Path

import pytest
from kit import PROGRAMS, ROOT, TIMEOUT, Cluster, Process, Program, Service, fetch, free_port, wait_until
from websockets.asyncio.client import ClientConnection, connect

from mosec import args

pytestmark = pytest.mark.slow

SCRIPT = Path(__file__).with_name("public_service.py")
NGINX_CONFIG = ROOT / "configs/nginx/mosec.conf"
DENIED_ORIGIN = "the origin of a page is not allowed: add it to --cors-origins if you trust it"


class Site:
    """A port with TLS. Each test uses its own loopback address `source`, so that it has its own limits."""

    def __init__(self, port: int, certificates: Path, service: Service) -> None:
        self.port, self.service = port, service
        self._context = ssl.create_default_context(cafile=certificates / "cert.pem")

    def connect(self, source: str) -> HTTPSConnection:
        return HTTPSConnection(
            "127.0.0.1", self.port, timeout=TIMEOUT, source_address=(source, 0), context=self._context
        )

    def open(self, source: str, path: str, body: bytes | None = None, **headers: str) -> HTTPResponse:
        """Sends a request and waits for the head of the response. Closing the response disconnects."""
        connection = self.connect(source)
        named = {name.replace("_", "-"): value for name, value in headers.items()}
        connection.request("GET" if body is None else "POST", path, body, named)
        with connection.sock:
            response = HTTPResponse(connection.sock)
        response.begin()
        return response

    def status(self, source: str, path: str, body: bytes | None = None, **headers: str) -> int:
        with self.open(source, path, body, **headers) as response:
            return response.status

    @contextmanager
    def websocket(self, source: str) -> Iterator[Callable[[str], str | bytes]]:
        """Opens a WebSocket, and provides a function that sends a message and returns the next one.

        The synchronous client of `websockets` sometimes hangs with TLS, even if it talks only to nginx.
        """

        async def open_connection() -> ClientConnection:
            url = f"wss://127.0.0.1:{self.port}/v1/echo"
            return await connect(url, ssl=self._context, local_addr=(source, 0), proxy=None, open_timeout=TIMEOUT)

        async def exchange(text: str) -> str | bytes:
            await connection.send(text)
            return await asyncio.wait_for(connection.recv(), TIMEOUT)

        with asyncio.Runner() as runner:
            connection = runner.run(open_connection())
            try:
                yield lambda text: runner.run(exchange(text))
            finally:
                runner.run(connection.close())


@pytest.fixture(scope="module")
def certificates(tmp_path_factory: pytest.TempPathFactory) -> Path:
    directory = tmp_path_factory.mktemp("certificates")
    command = (
        "openssl req -x509 -newkey rsa:2048 -nodes -keyout key.pem -out cert.pem -subj /CN=localhost"
        " -addext subjectAltName=DNS:localhost,IP:127.0.0.1"
    )
    subprocess.run(command.split(), cwd=directory, check=True, capture_output=True, timeout=TIMEOUT)
    return directory


@pytest.fixture(scope="module")
def direct(tmp_path_factory: pytest.TempPathFactory, certificates: Path) -> Iterator[Site]:
    flags = ("--tls-cert", str(certificates / "cert.pem"), "--cors-origins", "https://app", "--admin", "127.0.0.1:0")
    env = {"MOSEC_TLS_KEY": str(certificates / "key.pem")}
    with Service(tmp_path_factory.mktemp("direct"), SCRIPT, *flags, env=env) as service:
        yield Site(service.port, certificates, service)


@pytest.fixture(scope="module")
def proxied(tmp_path_factory: pytest.TempPathFactory, certificates: Path) -> Iterator[Site]:
    nginx = shutil.which("nginx", path=f"{os.environ['PATH']}:/usr/sbin")
    if nginx is None:
        pytest.skip("nginx is not installed")
    directory = tmp_path_factory.mktemp("nginx")
    flags = ("--trusted-proxies", "127.0.0.1", "--max-client-connections", "2", "--max-client-uploads", "1")
    with Service(directory, SCRIPT, *flags) as service:
        port = free_port()
        site = NGINX_CONFIG.read_text().replace("server 127.0.0.1:8000", f"server 127.0.0.1:{service.port}")
        site = site.replace("listen 443", f"listen 127.0.0.1:{port}").replace("/etc/ssl/mosec", str(certificates))
        paths = "".join(f"{name}_temp_path {name};" for name in ("client_body", "proxy", "fastcgi", "uwsgi", "scgi"))
        main = "daemon off; master_process off; pid pid; error_log stderr; events {}"
        (directory / "nginx.conf").write_text(f"{main} http {{ access_log off; {paths}\n{site} }}")
        with Process([nginx, "-p", directory, "-c", "nginx.conf", "-e", "stderr"], directory / "log") as proxy:
            proxy.wait_until(lambda: fetch(f"127.0.0.1:{port}"), "nginx listens", ignore=(OSError,))
            yield Site(port, certificates, service)


@pytest.fixture(params=["direct", "proxied"])
def site(request: pytest.FixtureRequest) -> Site:
    return request.getfixturevalue(request.param)


def health(port: int) -> subprocess.CompletedProcess[str]:
    command = [PROGRAMS / "mosectl", "health", f"127.0.0.1:{port}", "--timeout", "60"]
    return subprocess.run(command, capture_output=True, text=True, timeout=TIMEOUT)


def test_worker_responds_and_metrics_are_hidden(site: Site) -> None:
    with site.open("127.0.0.2", "/inference", b"[1]") as response:
        assert json.load(response) == [1]
    assert site.status("127.0.0.2", "/metrics") == 404


def test_origin_that_is_not_allowed_is_logged(direct: Site) -> None:
    for origin in ("https://app", f"https://127.0.0.1:{direct.port}", "https://other"):
        assert direct.status("127.0.0.2", "/inference", b"1", origin=origin) == 200
    (fields,) = direct.service.wait_for_log(DENIED_ORIGIN, 1)
    assert "https://other" in fields["origin"]


def test_engine_learns_the_scheme_host_and_client(site: Site) -> None:
    with site.open("127.0.0.3", "/v1/headers") as response:
        headers = json.load(response)
    assert headers["x-forwarded-proto"] == ["https"]
    assert headers["x-forwarded-host"] == [f"127.0.0.1:{site.port}"]
    assert headers["x-forwarded-for"][0].split(", ")[0] == "127.0.0.3"


def test_event_arrives_before_its_stream_ends(site: Site) -> None:
    with site.open("127.0.0.4", "/v1/stream") as response:
        assert response.readline() == b"data: first\n"


def test_websocket_echoes(site: Site) -> None:
    with site.websocket("127.0.0.5") as exchange:
        for text in ("a", "b" * 500_000):
            assert exchange(text) == text


def test_large_upload_reaches_the_engine(site: Site) -> None:
    with site.open("127.0.0.6", "/v1/size", bytes(20 << 20)) as response:
        assert json.load(response) == 20 << 20


def test_connections_are_limited_for_each_client_of_nginx(proxied: Site) -> None:
    with proxied.open("127.0.0.7", "/v1/stream"):
        with proxied.websocket("127.0.0.7"):
            assert proxied.status("127.0.0.7", "/inference", b"1", x_forwarded_for="1.2.3.4") == 429
            assert proxied.status("127.0.0.8", "/inference", b"1") == 200
        wait_until(lambda: proxied.status("127.0.0.7", "/") == 200, "the WebSocket no longer counts")
    assert '"client":"127.0.0.7/32"' in proxied.service.output.replace(" ", "")


def test_uploads_to_an_engine_are_limited_for_each_client_of_nginx(proxied: Site) -> None:
    def wait_for_uploads(count: int) -> None:
        line = f"\nmosec_gateway_uploads {count}\n".encode()
        wait_until(lambda: line in proxied.service.get("/metrics")[2], f"{count} uploads")

    def start_upload(source: str) -> closing[HTTPSConnection]:
        connection = proxied.connect(source)
        connection.request("POST", "/v1/size", b"a", {"content-length": "2"})
        return closing(connection)

    with start_upload("127.0.0.9") as first, start_upload("127.0.0.10") as other:
        wait_for_uploads(2)
        with start_upload("127.0.0.9") as second:
            assert second.getresponse().status == 429
        for connection in (first, other):
            connection.send(b"b")
            assert connection.getresponse().read() == b"2"
        wait_for_uploads(0)


def test_configured_origins_replace_those_of_an_engine(direct: Site) -> None:
    with direct.open("127.0.0.1", "/v1/headers", origin="https://app") as response:
        assert response.headers.get_all("access-control-allow-origin") == ["https://app"]
        assert "x-own" in response.headers.get_all("access-control-expose-headers", [])
    with direct.open("127.0.0.1", "/v1/headers", origin="https://other") as response:
        assert "access-control-allow-origin" not in response.headers


def test_without_configured_origins_the_engine_decides(proxied: Site) -> None:
    with proxied.open("127.0.0.11", "/v1/headers", origin="https://other") as response:
        assert response.headers.get_all("access-control-allow-origin") == ["*"]


def test_health_and_metrics_are_on_the_admin_port(direct: Site) -> None:
    port = int(direct.service.log_fields("admin port is open")[0]["addr"].rpartition(":")[2])
    assert b"mosec_agent_queue_requests" in fetch(f"127.0.0.1:{port}/metrics")[2]
    assert health(port).stdout == "ok\n"
    assert "if the process has --admin, use that address" in health(direct.port).stderr


def test_mosectl_up_prints_an_https_url_that_is_healthy(certificates: Path) -> None:
    with Cluster(env={"MOSEC_TLS_KEY": certificates / "key.pem"}) as cluster:
        up = cluster.up("--tls-cert", certificates / "cert.pem")
        url = re.search(r"ready on https://127\.0\.0\.1:(\d+) ", up.output)
        assert url, up.output
        wait_until(lambda: health(int(url[1])).stdout == "ok\n", "the gateway is healthy")
        assert up.stop(signal.SIGINT) == 0


@pytest.mark.parametrize(
    ("flags", "error"),
    [
        ("--tls-cert /missing --tls-key /missing", "cannot read --tls-cert /missing"),
        ("--admin 9400", "invalid value '9400' for '--admin <IP:PORT>'"),
    ],
)
def test_invalid_setting_ends_the_server(tmp_path: Path, flags: str, error: str) -> None:
    with Program(tmp_path, SCRIPT, "--port", "0", *flags.split()) as program:
        assert program.process.wait(TIMEOUT) == 1
        assert error in program.output


def test_flags_override_variables(monkeypatch: pytest.MonkeyPatch) -> None:
    for name, value in {"TLS_CERT": "a", "TLS_KEY": "b", "ADMIN": ""}.items():
        monkeypatch.setenv(f"MOSEC_{name}", value)
    assert args.parse_options(["--tls-cert", "c"]).http_flags == ("--tls-cert=c", "--tls-key=b")


def test_abbreviations_and_flags_of_the_script_keep_their_meaning() -> None:
    options = args.parse_options(["--co", "--ad", "::1", "--t", "5", "--max", "7"])
    assert (options.compression, options.address, options.timeout, options.max_request_bytes) == (True, "::1", 5, 7)
    assert options.http_flags == ()
    assert args.parse_options(["--tls", "--cors", "x", "--admin", "alice", "--admin"]).http_flags == ()


def test_flag_of_another_server_gets_a_warning() -> None:
    with pytest.warns(RuntimeWarning, match="ignores --ssl-certfile: use --tls-cert"):
        assert args.parse_options(["--ssl-certfile=cert.pem"]).http_flags == ()


@pytest.mark.parametrize("flag", ["--health-path", "--healthpaths", "--health_paths"])
def test_misspelled_flag_gets_a_note(flag, capsys):
    options = args.parse_options([f"{flag}=/ping", "--cors-origins=*", "--user", "admins"])
    assert options.http_flags == ("--cors-origins=*",)
    assert capsys.readouterr().err == f"note: the server ignores {flag}: use --health-paths\n"


def test_preflight_is_logged_if_no_origins_are_allowed(proxied: Site) -> None:
    headers = {"origin": "https://app", "access-control-request-method": "POST"}
    with closing(proxied.connect("127.0.0.11")) as connection:
        connection.request("OPTIONS", "/inference", headers=headers)
        assert connection.getresponse().status == 405
    proxied.service.wait_for_log(DENIED_ORIGIN, 1)
