"""The downloader and the habits of web servers: no length, the API of GitHub, and the errors of signed URLs."""

import contextlib
import hashlib
import importlib
import threading
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from types import SimpleNamespace

import pytest
from kit import ROOT

CONTENT = b"weights" * 1000
SHA256 = hashlib.sha256(CONTENT).hexdigest()
SIZED = f"200 OK\r\nContent-Length: {len(CONTENT)}", CONTENT
CHUNKED = "200 OK\r\nTransfer-Encoding: chunked", b"%x\r\n%b\r\n0\r\n\r\n" % (len(CONTENT), CONTENT)
UNTIL_CLOSED = "200 OK", CONTENT


class Handler(BaseHTTPRequestHandler):
    def do_GET(self):
        self.server.requests.append(self.headers)
        head, body = self.server.responses[: len(self.server.requests)][-1]
        with contextlib.suppress(ConnectionError):
            self.wfile.write(f"HTTP/1.1 {head}\r\nConnection: close\r\n\r\n".encode() + body)


@pytest.fixture
def server():
    with ThreadingHTTPServer(("127.0.0.1", 0), Handler) as server:
        server.requests = []
        threading.Thread(target=server.serve_forever, args=[0.01], daemon=True).start()
        yield server
        server.shutdown()


@pytest.fixture
def download(server, tmp_path, monkeypatch):
    """The function returns the files. The server repeats the last of its responses."""
    monkeypatch.syspath_prepend(ROOT / "crates/provision/python")
    main = importlib.import_module("mosec_downloader.main")
    monkeypatch.setattr("mosec_downloader.retries._PAUSES", (0, 0))
    monkeypatch.setenv("no_proxy", "*")

    def download(path, *responses, sha256=SHA256, headroom=0):
        server.responses = responses
        model = {"url": f"http://127.0.0.1:{server.server_port}{path}", "sha256": sha256}
        target = [tmp_path, tmp_path / "blobs"]
        main._run({"model": model, "owner": "a", "variables": {}, "headroom": headroom, "target": target})
        return {file.name: file.read_bytes() for file in tmp_path.glob("snapshots/*/*")}

    return download


@pytest.mark.parametrize("response", [SIZED, CHUNKED, UNTIL_CLOSED], ids=["sized", "chunked", "until closed"])
def test_a_file_costs_one_download_and_a_wrong_hash_two(server, download, response):
    with pytest.raises(Exception, match=f"has the hash {SHA256}"):
        download("/a", response, sha256="0" * 64)
    assert len(server.requests) == 2
    assert download("/a", response) == download("/a", response) == {"a": CONTENT}
    assert len(server.requests) == 3


def test_a_response_without_a_length_leaves_the_headroom_and_shows_its_size(download, tmp_path, monkeypatch):
    monkeypatch.setattr("shutil.disk_usage", lambda _: SimpleNamespace(free=1 << 30))
    with pytest.raises(Exception, match="lacks at least") as error:
        download("/a", CHUNKED, headroom=(1 << 30) + 1)
    assert error.value.missing_bytes == len(CONTENT) + 1
    assert [blob.read_bytes() for blob in tmp_path.glob("blobs/*")] == [b""]
    assert download("/a", CHUNKED) == {"a": CONTENT}


def test_endless_redirects_are_named(download):
    with pytest.raises(Exception, match="keeps redirecting"):
        download("/a", ("302 Found\r\nLocation: /a", b""))


def test_a_cut_response_without_a_length_is_repeated(download):
    assert download("/a", (CHUNKED[0], CHUNKED[1][:100]), CHUNKED) == {"a": CONTENT}


@pytest.mark.parametrize(
    ("path", "accept", "name"),
    [("releases/assets/7", "application/octet-stream", "model.bin"), ("tarball/v1", None, "v1")],
)
def test_only_a_release_asset_is_requested_as_bytes_and_named_by_its_server(server, download, path, accept, name):
    file = SIZED[0] + "\r\nContent-Disposition: attachment; filename=../model.bin", CONTENT
    assert download(f"/repos/a/b/{path}", ("302 Found\r\nLocation: /stored", b""), file) == {name: CONTENT}
    assert server.requests[0]["Accept"] == accept


@pytest.mark.parametrize(
    ("path", "head", "body", "error"),
    [
        (
            "/a?X-Amz-Signature=top-secret",
            "403 Forbidden",
            b"<Code>AccessDenied</Code><Message>Request has expired</Message><Signature>top-secret</Signature>",
            "AccessDenied: Request has expired.*deploy a new one",
        ),
        ("/a?sig=top%2Dsecret", "400 Bad", b"<Details>\x1b top-secret is old</Details>", r"\\x1b \*\*\* is old"),
        ("/a", "401 Unauthorized", b'{"message": "Bad credentials"}', "Bad credentials.*MODEL_FILES_AUTHORIZATION"),
        ("/a/b/releases/download/v1/c", "404 Not Found", b"", "needs the `apiUrl`"),
        ("/a", "200 OK\r\nContent-Type: text/html", b"<h1>Sign in</h1>", "has sent a web page"),
    ],
    ids=["expired", "repeated signature", "json", "private asset", "login"],
)
def test_an_error_names_its_cause_but_no_signature(download, path, head, body, error):
    with pytest.raises(Exception, match=error) as raised:
        download(path, (head, body))
    assert "top-secret" not in str(raised.value)
