"""A small HTTP/1.1 client that sends exact bytes and returns unchanged responses."""

import contextlib
import socket
import time
from dataclasses import dataclass, field
from typing import Any

TIMEOUT = 20.0
# Headers that vary between two runs of the same implementation.
_VARYING_HEADERS = {"date": "<date>", "etag": "<etag>", "last-modified": "<time>"}


@dataclass
class Response:
    """A response. If there was none, `status` is the reason: `refused`, `closed` or `no response`."""

    status: int | str
    headers: list[tuple[str, str]] = field(default_factory=list)
    body: bytes = b""
    seconds: float = 0.0

    def header(self, name: str) -> str | None:
        return next((value for key, value in self.headers if key == name), None)

    def observed(self) -> dict[str, Any]:
        """Returns status, body and headers for the comparison, without values that always vary."""
        headers = {name: _VARYING_HEADERS.get(name, value) for name, value in self.headers}
        if headers.get("server", "").startswith("mosec/"):
            headers["server"] = "mosec/<version>"
        return {"status": self.status, "body": decode_text(self.body), **{f"header {k}": v for k, v in headers.items()}}

    def summary(self) -> str:
        """Returns status and body on one line."""
        return f"{self.status} {decode_text(self.body)}"


def decode_text(data: bytes) -> str:
    try:
        return data.decode()
    except UnicodeDecodeError:
        return f"{len(data)} bytes {data[:16].hex()}"


class ConnectionClosed(Exception):
    """The server closed the connection before the response was complete."""


class Connection:
    """A connection to a service."""

    def __init__(self, port: int, timeout: float = TIMEOUT) -> None:
        self._socket = socket.create_connection(("127.0.0.1", port), timeout=timeout)
        self._socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        self._buffer = bytearray()

    def __enter__(self) -> "Connection":
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def close(self) -> None:
        self._socket.close()

    def send(self, data: bytes) -> None:
        self._socket.sendall(data)

    def wait_for_close(self) -> bool:
        """Waits until the server closes the connection. Returns false if it sends data or the time limit passes."""
        try:
            return not self._buffer and self._socket.recv(1) == b""
        except ConnectionError:
            return True
        except TimeoutError:
            return False

    def read_response(self, head_only: bool = False) -> Response:
        """Reads a response with its body."""
        response = self.read_head()
        if head_only or response.status in (100, 204, 304):
            return response
        if response.header("transfer-encoding") == "chunked":
            while chunk := self.read_chunk():
                response.body += chunk
        elif (length := response.header("content-length")) is not None:
            response.body = self._read_exactly(int(length))
        else:
            response.body = self._read_to_end()
        return response

    def read_head(self) -> Response:
        lines = self._read_until(b"\r\n\r\n").decode("latin-1").split("\r\n")
        pairs = [line.partition(":") for line in lines[1:] if line]
        return Response(int(lines[0].split(" ")[1]), [(key.lower(), value.strip()) for key, _, value in pairs])

    def read_chunk(self) -> bytes:
        """Reads the next chunk of a chunked body. Returns no bytes after the last one."""
        size = int(self._read_until(b"\r\n").split(b";")[0], 16)
        data = self._read_exactly(size)
        self._read_exactly(2)
        return data

    def _read_until(self, end: bytes) -> bytes:
        while end not in self._buffer:
            self._receive()
        data = bytes(self._buffer[: self._buffer.index(end)])
        del self._buffer[: len(data) + len(end)]
        return data

    def _read_exactly(self, count: int) -> bytes:
        while len(self._buffer) < count:
            self._receive()
        data = bytes(self._buffer[:count])
        del self._buffer[:count]
        return data

    def _read_to_end(self) -> bytes:
        try:
            while True:
                self._receive()
        except ConnectionClosed:
            data = bytes(self._buffer)
            self._buffer.clear()
            return data

    def _receive(self) -> None:
        try:
            data = self._socket.recv(1 << 16)
        except ConnectionError as error:
            raise ConnectionClosed from error
        if not data:
            raise ConnectionClosed
        self._buffer += data


class Stream:
    """A response whose body arrives in parts."""

    def __init__(self, connection: Connection) -> None:
        self._connection = connection
        self.response = connection.read_head()
        self._is_chunked = self.response.header("transfer-encoding") == "chunked"

    def read_until(self, part: bytes) -> bytes:
        """Reads until `part` has arrived. Returns everything read so far."""
        while part not in self.response.body:
            self._read_chunk()
        return self.response.body

    def read_to_end(self) -> str:
        """Reads the whole body. Returns `complete`, `closed early` or `timeout`."""
        if not self._is_chunked:
            self.response.body += self._connection._read_exactly(int(self.response.header("content-length") or 0))
            return "complete"
        try:
            while self._read_chunk():
                pass
        except ConnectionClosed:
            return "closed early"
        except TimeoutError:
            return "timeout"
        return "complete"

    def close(self) -> None:
        self._connection.close()

    def _read_chunk(self) -> bytes:
        chunk = self._connection.read_chunk()
        self.response.body += chunk
        return chunk


def encode_request(method: str, path: str, body: bytes | None = None, headers: dict[str, str] | None = None) -> bytes:
    """Returns the bytes of a request. Adds the header `content-length` if there is a body."""
    lines = [f"{method} {path} HTTP/1.1", "host: localhost"]
    lines += [f"{name}: {value}" for name, value in (headers or {}).items()]
    if body is not None:
        lines.append(f"content-length: {len(body)}")
    return "\r\n".join(lines).encode() + b"\r\n\r\n" + (body or b"")


def exchange(port: int, data: bytes, head_only: bool = False, timeout: float = TIMEOUT) -> Response:
    """Sends `data` on a new connection and reads one response."""
    start = time.monotonic()
    try:
        with Connection(port, timeout) as connection:
            # A server may respond and close the connection before it has read everything.
            with contextlib.suppress(ConnectionError):
                connection.send(data)
            response = connection.read_response(head_only)
    except ConnectionRefusedError:
        response = Response("refused")
    except (ConnectionClosed, ConnectionError):
        response = Response("closed")
    except TimeoutError:
        response = Response("no response")
    response.seconds = time.monotonic() - start
    return response
