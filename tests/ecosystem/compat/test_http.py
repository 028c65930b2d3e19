"""Compares the HTTP responses of a simple route, including headers."""

import gzip
import json
import time

import zstandard
from harness import ABSENT, ANY, Difference, Run, case, detailed_decoding_errors
from harness.service import Service
from harness.wire import encode_request

JSON = {"content-type": "application/json"}


@case()
def test_unknown_paths_and_methods_are_rejected(run: Run) -> None:
    with run.serve("actor.py") as service:
        run.record("GET /", service.get("/"), spec="200 MOSEC service")
        run.record("HEAD /", service.request("HEAD", "/"), spec={"status": 200, "body": ""})
        run.record("POST /", service.post(b"1", "/"), spec={"status": 405, "body": "", "header allow": "GET,HEAD"})
        run.record("HEAD /metrics", service.request("HEAD", "/metrics").status, spec=200)
        run.record("POST /metrics", service.post(b"1", "/metrics"))
        for method in ("GET", "PUT", "DELETE", "PATCH", "OPTIONS", "HEAD"):
            response = service.request(method, "/inference", None if method in ("GET", "HEAD") else b"1")
            run.record(f"{method} /inference", response, spec={"status": 405, "body": "", "header allow": "POST"})
        run.record("unknown path", service.post(b"1", "/other"), spec="404 ")
        run.record("GET of an unknown path", service.get("/other"), spec="404 ")
        run.record("trailing slash", service.post(b"1", "/inference/"), spec="404 ")
        run.record("deeper path", service.post(b"1", "/inference/x"), spec="404 ")
        run.record("upper case", service.post(b"1", "/Inference"), spec="404 ")
        run.record("query", service.post(b"1", "/inference?a=b"), spec="200 1")
        run.record("absolute URL", service.post(b"1", "http://localhost/inference"))


@case(differs=detailed_decoding_errors("blank", "not JSON", "not text", "deeply nested", "long number"))
def test_bodies_are_decoded_and_encoded(run: Run) -> None:
    """Valid, unusual and invalid request bodies, and different types of response bodies."""
    with run.serve("actor.py") as service:
        run.record(
            "JSON",
            service.post(b'{"a": [1, "\xc3\xa9"], "b": {}}'),
            spec='200 {\n  "a": [\n    1,\n    "\\u00e9"\n  ],\n  "b": {}\n}',
        )
        for name, value in {"number": 1.5, "text": "x", "null": None, "list": [], "not a number": float("nan")}.items():
            run.record(name, service.post(json.dumps(value).encode()), spec={"status": 200, "body": json.dumps(value)})
        run.record("empty", service.post(b""), spec="200 no data provided")
        run.record("no length", service.send_raw(encode_request("POST", "/inference")), spec="200 no data provided")
        run.record("blank", service.post(b" "), spec="400 decoding error: decoding error")
        run.record("not JSON", service.post(b"{"), spec="400 decoding error: decoding error")
        run.record("not text", service.post(b"\xff\xfe\xff"), spec="400 decoding error: decoding error")
        unusual = {
            "deeply nested": b"[" * 100_000 + b"]" * 100_000,
            "long number": b"1" * 5000,
            "half of a surrogate pair": b'"\\ud800"',
            "byte order mark": b"\xef\xbb\xbf1",
            "UTF-16": '"a"'.encode("utf-16"),
            "duplicate key": b'{"a": 1, "a": 2}',
        }
        for name, body in unusual.items():
            run.record(name, service.post(body))
        run.record("other content type", service.post(b"1", headers={"content-type": "text/xml"}), spec="200 1")
        for kind in ("bytes", "bytearray", "memoryview"):
            body = json.dumps({"as": kind, "text": "plain"}).encode()
            run.record(kind, service.post(body), spec="200 plain")
        run.record("empty response", service.post(b'{"as": "bytes"}'), spec="200 ")
        large = json.dumps("x" * 3_000_000).encode()
        response = service.post(large)
        run.record("3 MB", [response.status, response.body == large], spec=[200, True])


@case()
def test_features_of_http_1_are_supported(run: Run) -> None:
    """Chunked bodies, persistent connections, `expect: 100-continue` and HTTP/1.0."""
    with run.serve("actor.py") as service:
        chunks = b"1\r\n[\r\n3\r\n1,2\r\n1\r\n]\r\n0\r\n\r\n"
        head = b"POST /inference HTTP/1.1\r\nhost: x\r\ntransfer-encoding: chunked\r\n"
        run.record("chunked", service.send_raw(head + b"\r\n" + chunks), spec="200 [\n  1,\n  2\n]")
        run.record("chunked, empty", service.send_raw(head + b"\r\n0\r\n\r\n"), spec="200 no data provided")
        run.record(
            "chunked, with a trailer", service.send_raw(head + b"\r\n1\r\n1\r\n0\r\nx-end: 1\r\n\r\n"), spec="200 1"
        )
        run.record("HTTP/1.0", service.send_raw(b"POST /inference HTTP/1.0\r\ncontent-length: 1\r\n\r\n1"))
        run.record("HTTP/1.0 GET /", service.send_raw(b"GET / HTTP/1.0\r\n\r\n"))
        run.record("not HTTP", service.send_raw(b"hello\r\n\r\n"))
        run.record("HTTP/3.0", service.send_raw(b"GET / HTTP/3.0\r\n\r\n"))
        upgrade = {
            "connection": "Upgrade, HTTP2-Settings",
            "upgrade": "h2c",
            "http2-settings": "AAMAAABkAAQAoAAAAAIAAAAA",
        }
        run.record("upgrade to HTTP/2", service.post(b"1", headers=upgrade), spec="200 1")
        with service.connect() as connection:
            connection.send(encode_request("POST", "/inference", b"1") + encode_request("POST", "/inference", b"2"))
            run.record("pipelined", [connection.read_response().body.decode() for _ in range(2)], spec=["1", "2"])
            connection.send(encode_request("GET", "/other") + encode_request("POST", "/inference", b"3"))
            run.record("after a 404", [connection.read_response().status for _ in range(2)], spec=[404, 200])
            connection.send(encode_request("POST", "/other", b"4" * 1000) + encode_request("POST", "/inference", b"5"))
            run.record(
                "after a 404 with a body", [connection.read_response().status for _ in range(2)], spec=[404, 200]
            )
            connection.send(encode_request("POST", "/inference", b"6", {"connection": "close"}))
            run.record("connection: close", connection.read_response())
            run.record("connection is closed", connection.wait_for_close(), spec=True)
        with service.connect() as connection:
            connection.send(encode_request("POST", "/inference", b"7", {"expect": "100-continue"})[:-1])
            run.record("expect", connection.read_response().status, spec=100)
            connection.send(b"7")
            run.record("after expect", connection.read_response(), spec="200 7")


@case()
def test_unusual_requests_get_the_same_responses(run: Run) -> None:
    """Invalid, long and rarely used headers, methods and paths."""
    post, end = b"POST /inference HTTP/1.1\r\nhost: x\r\n", b"content-length: 1\r\n\r\n1"
    heads = {
        "two different lengths": post + b"content-length: 2\r\n" + end,
        "invalid length": post + b"content-length: x\r\n\r\n1",
        "chunks and a length": post + b"transfer-encoding: chunked\r\ncontent-length: 1\r\n\r\n1\r\n1\r\n0\r\n\r\n",
        "no host": b"POST /inference HTTP/1.1\r\n" + end,
        "long path": b"GET /" + b"a" * 9000 + b" HTTP/1.1\r\nhost: x\r\n\r\n",
        "long header": post + b"x-a: " + b"a" * 20_000 + b"\r\n" + end,
        "95 headers": post + b"".join(b"x-%d: a\r\n" % n for n in range(95)) + end,
        "150 headers": post + b"".join(b"x-%d: a\r\n" % n for n in range(150)) + end,
        "keep-alive with HTTP/1.0": b"POST /inference HTTP/1.0\r\nconnection: keep-alive\r\n" + end,
        "OPTIONS *": b"OPTIONS * HTTP/1.1\r\nhost: x\r\n\r\n",
        "CONNECT": b"CONNECT a:1 HTTP/1.1\r\nhost: x\r\n\r\n",
    }
    with run.serve("actor.py") as service:
        for key, head in heads.items():
            run.record(key, service.send_raw(head))
        for method in ("FOO", "post"):
            run.record(method, service.request(method, "/inference", b"1"))
        for path in ("/%69nference", "//inference", "/inference;a=b"):
            run.record(path, service.post(b"1", path))
        run.record("GET with a body", service.request("GET", "/", b"123"))
        run.record("DELETE /metrics", service.request("DELETE", "/metrics"))


@case()
def test_bodies_above_the_limit_are_rejected(run: Run) -> None:
    with run.serve("actor.py", "--max-request-size", "1000") as service:
        run.record("at the limit", service.post(b"1" * 1000).status, spec=200)
        run.record("above", service.post(b"1" * 1001), spec="413 request body is too large")
        run.record("far above", service.post(b"1" * 200_000).summary(), spec="413 request body is too large")
        run.record(
            "ten thousand times", service.post(b"1" * 10_000_000).summary(), spec="413 request body is too large"
        )
        head = b"POST /inference HTTP/1.1\r\nhost: x\r\ntransfer-encoding: chunked\r\n\r\n"
        chunked = head + b"3e9\r\n" + b"1" * 1001 + b"\r\n0\r\n\r\n"
        run.record("above, chunked", service.send_raw(chunked).summary(), spec="413 request body is too large")
        run.record("above, unknown path", service.post(b"1" * 1001, "/other").status, spec=404)
        run.record("service continues", service.post(b"1"), spec="200 1")


@case()
def test_default_limit_is_10_mib(run: Run) -> None:
    with run.serve("actor.py") as service:
        limit = 10 * 1024 * 1024
        run.record("10 MiB", service.post(b'"' + b"1" * (limit - 2) + b'"').status, spec=200)
        run.record("10 MiB and one byte", service.post(b'"' + b"1" * (limit - 1) + b'"').status, spec=413)


HAS_LENGTH = "announced: compressed responses have a content length"
COMPRESSED = ("gzip", "zstd", "gzip, zstd", "zstd, gzip", "gzip;q=1, zstd;q=0.5", "*")


@case(
    differs=[
        *(
            Difference(f"{key} / *", ANY, ANY, "D12: an unreadable body is a client error")
            for key in ("corrupt", "truncated", "not gzip")
        ),
        *(
            Difference(f"{key} / header {header}", *values, HAS_LENGTH)
            for key in (*(f"accept {name.replace('*', '[*]')}" for name in COMPRESSED), "32 bytes", "an error")
            for header, values in {"transfer-encoding": ("chunked", ABSENT), "content-length": (ABSENT, ANY)}.items()
        ),
        Difference("x-gzip in / *", ANY, ANY, "announced: x-gzip is gzip, RFC 9110 8.4.1.3"),
        Difference("unknown path / status", 415, 404, "announced: unknown paths are checked first"),
        Difference("unknown path / header accept-encoding", ANY, ABSENT, "announced: as above"),
    ],
)
def test_compression_option_enables_gzip_and_zstd(run: Run) -> None:
    """`--compression` enables gzip and zstd for requests and responses."""
    body = json.dumps(["some text"] * 20).encode()
    plain = json.dumps(json.loads(body), indent=2)
    compressed = {"gzip": gzip.compress(body), "zstd": zstandard.compress(body)}
    with run.serve("actor.py", "--compression", "--max-request-size", "1000") as service:
        for name, data in compressed.items():
            response = service.post(data, headers={"content-encoding": name})
            run.record(f"{name} in", response, spec={"status": 200, "body": plain})
        run.record("identity in", service.post(b"1", headers={"content-encoding": "identity"}))
        for accept in (
            "gzip",
            "zstd",
            "gzip, zstd",
            "zstd, gzip",
            "gzip;q=1, zstd;q=0.5",
            "*",
            "br",
            "deflate",
            "gzip;q=0",
            "identity",
        ):
            record_decompressed(run, f"accept {accept}", service, body, {"accept-encoding": accept})
        record_decompressed(run, "accept gzip, GET /", service, None, {"accept-encoding": "gzip"})
        record_decompressed(run, "31 bytes", service, b'"' + b"x" * 29 + b'"', {"accept-encoding": "gzip"})
        record_decompressed(run, "32 bytes", service, b'"' + b"x" * 30 + b'"', {"accept-encoding": "gzip"})
        record_decompressed(
            run,
            "an error",
            service,
            b'{"forward": ["ServerError", "a text of some length"]}',
            {"accept-encoding": "gzip"},
        )
        for encoding in ("br", "deflate", "x-gzip", "gzip, gzip", "other"):
            run.record(f"{encoding} in", service.post(body, headers={"content-encoding": encoding}))
        bomb = gzip.compress(b'"' + b"1" * 100_000 + b'"')
        run.record(
            "limit after decompression",
            service.post(bomb, headers={"content-encoding": "gzip"}),
            spec="413 request body is too large",
        )
        corrupt = compressed["gzip"][:-6] + b"\0" * 6
        run.record(
            "corrupt", service.post(corrupt, headers={"content-encoding": "gzip"}), spec="413 request body is too large"
        )
        run.record("truncated", service.post(compressed["gzip"][:-12], headers={"content-encoding": "gzip"}))
        run.record("not gzip", service.post(body, headers={"content-encoding": "gzip"}))
        run.record("empty", service.post(b"", headers={"content-encoding": "gzip"}))
        run.record("compressed empty body", service.post(gzip.compress(b""), headers={"content-encoding": "gzip"}))
        run.record("unknown path", service.post(b"1", "/other", headers={"content-encoding": "br"}))


@case(differs=detailed_decoding_errors("gzip"))
def test_encodings_are_ignored_without_compression(run: Run) -> None:
    with run.serve("actor.py") as service:
        response = service.post(b"1", headers={"content-encoding": "br", "accept-encoding": "gzip"})
        run.record("encoded", response, spec="200 1")
        run.record(
            "gzip",
            service.post(gzip.compress(b"1"), headers={"content-encoding": "gzip"}),
            spec="400 decoding error: decoding error",
        )
        run.record("GET /", service.get("/", headers={"accept-encoding": "gzip"}))


def record_decompressed(run: Run, key: str, service: Service, body: bytes | None, headers: dict[str, str]) -> None:
    """Records a response after decompression, because the compressed length may differ between implementations."""
    response = service.get("/", headers=headers) if body is None else service.post(body, headers=headers)
    encoding = response.header("content-encoding")
    if encoding == "gzip":
        response.body = gzip.decompress(response.body)
    elif encoding == "zstd":
        response.body = zstandard.ZstdDecompressor().decompressobj().decompress(response.body)
    if encoding is not None:
        response.headers = [
            (name, "<length>" if name == "content-length" else value) for name, value in response.headers
        ]
    run.record(key, response)


UNREADABLE = "400 request body could not be read"


@case(
    differs=[
        Difference("incomplete body", "no response", UNREADABLE, "D23: reading a request has a time limit"),
        Difference("incomplete header is closed", False, True, "D23: reading a request has a time limit"),
    ]
)
def test_slow_clients_do_not_affect_others(run: Run) -> None:
    """One client sends slowly. Two others stop in the middle of a body or header."""
    with (
        run.serve("actor.py", "--timeout", "9000") as service,
        service.connect() as slow,
        service.connect(timeout=34) as incomplete_header,
    ):
        incomplete_header.send(b"POST /inference HTTP/1.1\r\nhost:")
        closed = service.in_background(incomplete_header.wait_for_close)
        complete = encode_request("POST", "/inference", b"123")
        incomplete_body = service.in_background(service.send_raw, complete[:-1], timeout=24)
        for byte in complete:
            slow.send(bytes([byte]))
            time.sleep(0.05)
        run.record("slow client", slow.read_response().summary(), spec="200 123")
        response = incomplete_body.result()
        run.record("incomplete body", response.summary() if response.body else response.status, spec="no response")
        run.record("incomplete header is closed", closed.result(), spec=False)
        run.record("other client", service.post(b"1").summary(), spec="200 1")


@case()
def test_bodies_of_100_mb_are_supported(run: Run) -> None:
    with run.serve(
        "actor.py", "--max-request-size", "200000000", "--timeout", "60000", "--worker-timeout", "60"
    ) as service:
        body = b'"' + b"1" * 100_000_000 + b'"'
        response = service.post(body, timeout=60)
        run.record("response", [response.status, response.body == body], spec=[200, True])
