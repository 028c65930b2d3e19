"""Runs a service in tests, with its real gateway and worker processes.

```python
with TestClient(server) as client:
    assert client.post("/inference", json={"text": "hi"}).status_code == 200
```
"""

import base64
import contextlib
import copy
import dataclasses
import json
import os
import secrets
import socket
import tempfile
import threading
import time
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from http.client import HTTPConnection, HTTPResponse
from typing import Any, Self
from urllib.parse import urlencode

from mosec import _native, args, log
from mosec import server as server_module
from mosec._batch_check.check import check
from mosec._batch_check.send import Sample, Sender
from mosec._hints.arguments import explain_wrong_arguments
from mosec._options import job_flags
from mosec._options.keys import parse_key_options
from mosec._user_code import source
from mosec.server import Server

__all__ = ["StartError", "StatusError", "TestClient", "TestResponse", "TestWebSocket"]

_ADDRESS = "127.0.0.1"
# Seconds between two checks whether the service is ready.
_POLL_INTERVAL = 0.005
# Seconds between two requests for the status of a job.
_JOB_POLL_INTERVAL = 0.02
# Default of the parameter `json`, because `None` is a valid value.
_NO_JSON: Any = object()


class StartError(RuntimeError):
    """The service did not become ready."""


class StatusError(RuntimeError):
    """A response has the status of an error."""


class TestResponse:
    """A response, with the same names as in httpx and requests."""

    __test__ = False  # pytest collects classes whose names start with "Test"

    def __init__(self, response: HTTPResponse) -> None:
        #: The HTTP status, such as 200.
        self.status_code = response.status
        #: Names are not case-sensitive.
        self.headers = response.headers
        self._response = response
        self._content: bytes | None = None

    @property
    def content(self) -> bytes:
        """The body. For a stream, waits for its end and returns the part that has not been read yet."""
        return self._read()

    @property
    def text(self) -> str:
        return self.content.decode(self.headers.get_content_charset("utf-8"), "replace")

    def json(self) -> Any:
        try:
            return json.loads(self.content)
        except ValueError:
            raise ValueError(f"expected JSON, found {self!r}") from None

    def raise_for_status(self) -> Self:
        """Raises `StatusError` if the status is 400 or higher. Otherwise, returns this response."""
        if self.status_code >= 400:
            request_id = self.headers.get("x-request-id", "without an id")
            raise StatusError(f"request {request_id} failed with status {self.status_code}: {self.text[:1000]}")
        return self

    def iter_lines(self) -> Iterator[str]:
        """Yields the lines of the body as they arrive, without line breaks."""
        lines = self._response if self._content is None else self._content.splitlines()
        return (line.decode().rstrip("\r\n") for line in lines)

    def __repr__(self) -> str:
        body = "" if self._content is None else f" {self.text[:200]!r}"
        return f"<TestResponse {self.status_code}{body}>"

    def _read(self) -> bytes:
        if self._content is None:
            self._content = self._response.read()
        return self._content


class TestWebSocket:
    """A connection from `TestClient.websocket`."""

    __test__ = False

    def __init__(self, connection: socket.socket, response: HTTPResponse) -> None:
        from wsproto.frame_protocol import FrameProtocol

        #: Set when `receive` reaches the end. 1006 means that the connection broke.
        self.close_code: int | None = None
        self._reason = ""
        self._socket, self._input = connection, response.fp
        self._frames = FrameProtocol(client=True, extensions=[])

    def send(self, message: Any) -> None:
        """Sends `bytes` as a binary message, `str` as a text, and other values as JSON."""
        is_plain = isinstance(message, str | bytes | bytearray)
        self._socket.sendall(self._frames.send_data(message if is_plain else json.dumps(message)))

    def receive(self) -> Any:
        """Returns the next message as `bytes` or `str`. After the last one, raises `ConnectionError` with the code."""
        parts: list[Any] = []
        while self.close_code is None:
            frame: Any = next(self._frames.received_frames(), None)
            if frame is None:
                self._frames.receive_bytes(data := self._input.read1())
                self.close_code = None if data else 1006
            elif frame.opcode.name == "CLOSE":
                self.close_code, self._reason = int(frame.payload[0]), frame.payload[1]
            elif frame.opcode.name == "PING":
                self._socket.sendall(self._frames.pong(frame.payload))
            elif not frame.opcode.iscontrol():
                parts.append(frame.payload)
                if frame.message_finished:
                    return "".join(parts) if frame.opcode.name == "TEXT" else b"".join(parts)
        raise ConnectionError(f"the WebSocket has closed with {self.close_code} {self._reason}".strip())


class TestClient:
    """Serves a `Server` on a free port of this machine during a `with` block, and sends requests to it.

    Its methods can be called from several threads. Several clients can run at the same time, also for one `Server`.
    The service runs without TLS and `--admin`. It ignores `--address`, `--port` and `MOSEC_PORT`.
    """

    __test__ = False

    @explain_wrong_arguments
    def __init__(self, server: Server, *options: str, timeout: float = 60, start_timeout: float = 600) -> None:
        """`options`: replace the server's command line, as in `TestClient(server, "--timeout", "100")`.

        `timeout`: maximum time in s without data from the service. `start_timeout`: maximum time in s until it is
        ready. The default permits the download of a model.
        """
        if not isinstance(server, Server):
            raise TypeError(f"expected a mosec.Server, found {server!r}")
        self._server = server
        self._arguments = list(options)
        self._options = args.parse_options(options) if options else server._options
        self._timeout = None if self._options.debugger else timeout
        self._start_timeout = start_timeout
        self._running: tuple[_native.StopHandle, threading.Thread] | None = None

    def __enter__(self) -> Self:
        """Starts the service, and waits until every stage has a ready worker. Raises `StartError` if that fails."""
        if server_module.in_worker:
            raise RuntimeError("workers import this file too: use TestClient only in a test, a fixture or a function")
        if self._running is not None:
            raise RuntimeError("this TestClient is already running: create another one")
        server = copy.copy(self._server)
        # The client uses plain HTTP, and a fixed port would conflict with other tests.
        flags = tuple(flag for flag in self._options.http_flags if not flag.startswith(("--tls-", "--admin=")))
        if self._arguments:
            server._keys = parse_key_options(self._arguments)
        server._options = dataclasses.replace(self._options, address=_ADDRESS, port=0, http_flags=flags)
        stop_handle = _native.StopHandle()
        arguments = (server, self._spec(server), stop_handle, server._job_flags(self._arguments))
        thread = threading.Thread(target=_serve, args=arguments, name="mosec-test", daemon=True)
        thread.start()
        self._running = stop_handle, thread
        deadline = time.monotonic() + self._start_timeout
        try:
            while stop_handle.port() is None:
                thread.join(_POLL_INTERVAL)
                if not thread.is_alive():
                    raise StartError(stop_handle.error() or "the server ended before it was ready")
                if time.monotonic() > deadline:
                    raise StartError(f"the service is not ready after {self._start_timeout:g}s: raise `start_timeout`")
        except BaseException:
            stop_handle.stop_with_error("the test no longer waits for the service")
            self.__exit__()
            raise
        return self

    def __exit__(self, *_error: object) -> None:
        """Stops the service and waits until its workers have ended."""
        if self._running is not None:
            (stop_handle, thread), self._running = self._running, None
            stop_handle.stop()
            thread.join()

    @property
    def url(self) -> str:
        """The address for other clients, such as `http://127.0.0.1:40123`."""
        return f"http://{_ADDRESS}:{self._port()}"

    def get(self, path: str, **options: Any) -> TestResponse:
        return self.request("GET", path, **options)

    def post(self, path: str, **options: Any) -> TestResponse:
        return self.request("POST", path, **options)

    def run_job(self, path: str, **options: Any) -> TestResponse:
        """Submits a job, waits for its end and returns its result. `options`: the same as for `stream`.

        Returns the error if the job is refused or fails. Raises `TimeoutError` if its status and progress do not change
        for the client's `timeout`. Each `with` block has an empty store, unless you pass the option `--job-store`.
        """
        headers = dict(options.pop("headers", None) or {})
        accepted = self.post(path, headers=headers | {"prefer": "respond-async"}, **options)
        if accepted.status_code >= 400:
            return accepted
        if "preference-applied" not in accepted.headers:
            raise ValueError(f"{path} does not accept jobs: pass `jobs=True` for its route")
        job, changed_at = accepted.json(), time.monotonic()
        location = f"/mosec/jobs/{job['id']}"
        while job["status"] in ("queued", "running"):
            time.sleep(_JOB_POLL_INTERVAL)
            previous, job = job, self.get(location, headers=headers).raise_for_status().json()
            if job != previous:
                changed_at = time.monotonic()
            elif self._timeout is not None and time.monotonic() - changed_at > self._timeout:
                raise TimeoutError(f"the job is still {job['status']} after {self._timeout:g}s: raise `timeout`")
        return self.get(f"{location}/result", headers=headers)

    def check_batches(
        self,
        path: str,
        *,
        json: Sequence[Any] | None = None,
        content: Sequence[bytes | str] | None = None,
        data: Sequence[Mapping[str, Any]] | None = None,
        files: Sequence[Mapping[str, Any]] | None = None,
        headers: Mapping[str, str] | None = None,
        concurrency: int = 16,
        tolerance: float = 0.05,
        ignore: Collection[str] = (),
        decode: Callable[[bytes], Any] | None = None,
    ) -> str:
        """Checks that batches do not change answers. Posts samples alone, and then together in several orders.

        `json`, `content`, `data` and `files` are lists with one body for each sample, in the forms of `stream`.
        `concurrency`: requests that are sent at once. `tolerance`: the share by which rounding may change a number.
        `ignore`: names of fields that may differ. `decode`: turns a binary body, such as an image, into an array.

        Returns a report. Raises it as an `AssertionError` if answers differ, vary even alone, or were not batched.
        """
        samples = []
        for body, content_type in _encode_samples(json=json, content=content, data=data, files=files):
            samples.append(Sample(body or b"", _merge_headers(content_type, headers)))
        port = self._port()
        sender = Sender(lambda: HTTPConnection(_ADDRESS, port, timeout=self._timeout), path, samples, decode)
        return check(sender, concurrency, tolerance, ignore)

    def request(self, method: str, path: str, **options: Any) -> TestResponse:
        """Sends a request and reads the whole response. `options`: the same as for `stream`."""
        with self.stream(method, path, **options) as response:
            response._read()
            return response

    @contextlib.contextmanager
    def stream(
        self,
        method: str,
        path: str,
        *,
        json: Any = _NO_JSON,
        content: bytes | str | None = None,
        data: Mapping[str, Any] | None = None,
        files: Mapping[str, Any] | None = None,
        params: Mapping[str, Any] | None = None,
        headers: Mapping[str, str] | None = None,
    ) -> Iterator[TestResponse]:
        """Sends a request and provides the response as soon as it begins. Disconnects at the end of the `with` block.

        The body is one of `json`, `content`, or a form with the fields `data` and `files`. Each of `files` is bytes, an
        open file, `(name, bytes or file)` or `(name, bytes or file, content type)`.
        """
        body, content_type = _encode_body(json, content, data, files)
        all_headers = _merge_headers(content_type, headers)
        if params:
            path += ("&" if "?" in path else "?") + urlencode(params, doseq=True)
        with contextlib.closing(HTTPConnection(_ADDRESS, self._port(), timeout=self._timeout)) as connection:
            # The gateway may respond and disconnect before it has the body, for example with 413.
            with contextlib.suppress(BrokenPipeError, ConnectionResetError):
                connection.request(method, path, body, all_headers)
            with connection.getresponse() as response:
                yield TestResponse(response)

    @contextlib.contextmanager
    def websocket(self, path: str, *, headers: Mapping[str, str] | None = None) -> Iterator[TestWebSocket]:
        """Opens a WebSocket for a `with` block. Raises `StatusError` if the service refuses it. Needs `wsproto`."""
        handshake = {"connection": "upgrade", "upgrade": "websocket", "sec-websocket-version": "13"}
        handshake["sec-websocket-key"] = base64.b64encode(os.urandom(16)).decode()
        with contextlib.closing(HTTPConnection(_ADDRESS, self._port(), timeout=self._timeout)) as connection:
            connection.request("GET", path, headers={**handshake, **(headers or {})})
            with connection.getresponse() as response:
                if response.status != 101:
                    TestResponse(response).raise_for_status()
                    raise StatusError(f"{path} has no WebSocket: it responded with status {response.status}")
                opened = TestWebSocket(connection.sock, response)
                yield opened
                with contextlib.suppress(OSError):
                    connection.sock.sendall(opened._frames.close(1000))

    def _spec(self, server: Server) -> dict[str, Any]:
        server._routes.require_any()
        spec = server._spec()
        if self._arguments:
            spec["source"]["argv"] = server._worker_arguments(self._arguments)
        variables = source.worker_variables() | {log.READABLE: "1"}
        return spec | {"stages": [source.add_variables(stage, variables) for stage in spec["stages"]]}

    def _port(self) -> int:
        if self._running is None:
            raise RuntimeError("the service is not running: use `with TestClient(server) as client:`")
        stop_handle, _ = self._running
        if (error := stop_handle.error()) is not None:
            raise RuntimeError(f"the service has failed: {error}")
        return stop_handle.port() or 0


def _serve(server: Server, spec: dict[str, Any], stop_handle: _native.StopHandle, flags: job_flags.JobFlags) -> None:
    """Ignores the variables for jobs, because a test must not run those of a real store."""
    with contextlib.ExitStack() as stack:
        if server._routes.jobs:
            directory = stack.enter_context(tempfile.TemporaryDirectory(prefix="mosec_", ignore_cleanup_errors=True))
            flags = {"job-store": [os.path.join(directory, "jobs.db")], "job-drain": ["0s"]} | flags
        process = {"ignore_signals": True, "text_logs": True, "ends_streams": True}
        server._serve(spec, stop_handle, process | {"job_flags": job_flags.to_arguments(flags)})


def _merge_headers(content_type: str | None, headers: Mapping[str, str] | None) -> dict[str, str]:
    all_headers = {"content-type": content_type} if content_type else {}
    return all_headers | {name.lower(): value for name, value in (headers or {}).items()}


def _encode_samples(**options: Sequence[Any] | None) -> Iterator[tuple[bytes | None, str | None]]:
    """Yields the result of `_encode_body` for each position of these lists."""
    lists = {name: values for name, values in options.items() if values is not None}
    for name, values in lists.items():
        if isinstance(values, str | bytes | Mapping) or not isinstance(values, Collection):
            raise TypeError(f"expected a list with one body for each sample as `{name}`, found {type(values).__name__}")
    lengths = {name: len(values) for name, values in lists.items()}
    if len(set(lengths.values())) > 1:
        raise ValueError(f"expected lists of the same length, found {lengths}")
    for values in zip(*lists.values(), strict=True):
        body = dict(zip(lists, values, strict=True))
        yield _encode_body(body.get("json", _NO_JSON), body.get("content"), body.get("data"), body.get("files"))


def _encode_body(
    value: Any, content: bytes | str | None, data: Mapping[str, Any] | None, files: Mapping[str, Any] | None
) -> tuple[bytes | None, str | None]:
    """Returns the body of a request and its content type."""
    if (value is not _NO_JSON) + (content is not None) + (data is not None or files is not None) > 1:
        raise TypeError("expected one body, found several: use `json`, `content`, or `data` and `files`")
    if data is not None and not isinstance(data, Mapping):
        raise TypeError(f"expected form fields as `data`, found {type(data).__name__}: use `content` for a raw body")
    if value is not _NO_JSON:
        return json.dumps(value).encode(), "application/json"
    if files is not None:
        return _encode_multipart(data or {}, files)
    if data is not None:
        return urlencode(data, doseq=True).encode(), "application/x-www-form-urlencoded"
    return None if content is None else _to_bytes(content), None


def _encode_multipart(data: Mapping[str, Any], files: Mapping[str, Any]) -> tuple[bytes, str]:
    parts = [(f"name={_quote(name)}", str(value).encode()) for name, value in _fields(data)]
    for name, file in _fields(files):
        if not isinstance(file, tuple):
            file = os.path.basename(str(getattr(file, "name", "upload"))), file
        filename, content, content_type = (*file, "application/octet-stream")[:3]
        head = f"name={_quote(name)}; filename={_quote(filename)}\r\nContent-Type: {content_type}"
        parts.append((head, _to_bytes(content.read() if hasattr(content, "read") else content)))
    boundary = secrets.token_hex(16)
    body = b"".join(
        f"--{boundary}\r\nContent-Disposition: form-data; {head}\r\n\r\n".encode() + content + b"\r\n"
        for head, content in parts
    )
    return body + f"--{boundary}--\r\n".encode(), f"multipart/form-data; boundary={boundary}"


def _fields(fields: Mapping[str, Any]) -> list[tuple[str, Any]]:
    """Returns names and values. A list repeats its name."""
    return [(name, item) for name, value in fields.items() for item in (value if isinstance(value, list) else [value])]


def _quote(name: str) -> str:
    """Quotes the name of a field or file as browsers do."""
    return '"' + name.replace('"', "%22").replace("\r", "%0D").replace("\n", "%0A") + '"'


def _to_bytes(content: bytes | str) -> bytes:
    return content.encode() if isinstance(content, str) else content
