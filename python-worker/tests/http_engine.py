"""HTTP server of the tests for engines. The last part of the path selects the response."""

import argparse
import hashlib
import json
import os
import select
import signal
import socket
import socketserver
import subprocess
import sys
import threading
import time
from collections import Counter, defaultdict
from collections.abc import Iterator
from http.server import BaseHTTPRequestHandler
from urllib.parse import parse_qs, urlsplit

# Time limit for an event that a test causes, in seconds.
TIMEOUT = 60
# Set by `/set/NAME`, or by the server itself. `/wait/NAME` waits for it.
events: defaultdict[str, threading.Event] = defaultdict(threading.Event)
refusals: Counter[str] = Counter()


class Server(socketserver.ThreadingTCPServer):
    daemon_threads = True
    allow_reuse_address = True

    def __init__(self, address: str | tuple[str, int]) -> None:
        self.address_family = socket.AF_UNIX if isinstance(address, str) else socket.AF_INET
        super().__init__(address, Handler)  # type: ignore[arg-type]

    def handle_error(self, request: object, client_address: object) -> None:
        """Called if a client disconnects."""


class Handler(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    # Sends each part of a response immediately.
    wbufsize = 0

    def log_message(self, format: str, *args: object) -> None:
        pass

    def address_string(self) -> str:
        return "client"

    def parse_request(self) -> bool:
        is_valid = super().parse_request()
        if is_valid:
            url = urlsplit(self.path)
            self.options = {key: values[0] for key, values in parse_qs(url.query).items()}
            parts = url.path.split("/")
            self.argument = parts[-1]
            # All methods use the same functions.
            name = next((part for part in parts if hasattr(self, f"respond_to_{part}")), "echo")
            setattr(self, f"do_{self.command}", getattr(self, f"respond_to_{name}"))
        return is_valid

    def read_body(self) -> Iterator[bytes]:
        left = int(self.headers.get("content-length", 0))
        if self.headers.get("transfer-encoding") == "chunked":
            while size := int(self.rfile.readline(), 16):
                yield self.rfile.read(size)
                self.rfile.readline()
            self.rfile.readline()
        while left > 0:
            data = self.rfile.read(min(left, 1 << 16))
            if not data:
                raise ConnectionError("the request is incomplete")
            left -= len(data)
            yield data

    def respond(self, status: int, body: bytes = b"", **headers: str) -> None:
        self.send_response(status)
        for name, value in headers.items():
            self.send_header(name.replace("_", "-"), value)
        self.end_headers()
        if self.command != "HEAD":
            self.wfile.write(body)

    def respond_with(self, value: object) -> None:
        body = json.dumps(value).encode()
        self.respond(200, body, content_type="application/json", content_length=str(len(body)))

    def start_stream(self) -> None:
        self.respond(200, content_type="text/event-stream", transfer_encoding="chunked")

    def send_part(self, data: bytes) -> None:
        self.wfile.write(b"%x\r\n%s\r\n" % (len(data), data))

    def respond_to_echo(self) -> None:
        size, digest = 0, hashlib.sha256()
        for data in self.read_body():
            size += len(data)
            digest.update(data)
        head = {"method": self.command, "path": self.path, "headers": [list(pair) for pair in self.headers.items()]}
        self.respond_with(head | {"size": size, "sha256": digest.hexdigest(), "pid": os.getpid(), "ppid": os.getppid()})

    def respond_to_arguments(self) -> None:
        self.respond_with(sys.argv[1:])

    def respond_to_setenv(self) -> None:
        self.respond_with(os.getpid())
        os.environ.update(self.options)

    def respond_to_trailers(self) -> None:
        """Sends the body back with its chunks and trailers."""
        self.respond(200, transfer_encoding="chunked", trailer=self.headers["trailer"])
        while (line := self.rfile.readline()).strip():
            self.wfile.write(line)
        self.wfile.write(b"\r\n")

    def respond_to_health(self) -> None:
        time.sleep(float(os.environ.get("HEALTH_SECONDS", "0")))
        self.respond(int(os.environ.get("HEALTH_STATUS", "200")), content_length="0")

    def respond_to_status(self) -> None:
        """Responds without a body. A response to HEAD, or with 304, may have the length of the missing body."""
        length = {"content_length": "1234"} if self.command == "HEAD" or self.argument == "304" else {}
        self.respond(int(self.argument), etag='"x"', connection="x-hop", x_hop="1", x_end="2", **length)

    def respond_to_count(self) -> None:
        """Streams the numbers up to the last part of the path."""
        self.start_stream()
        for number in range(int(self.argument)):
            self.send_part(b"data: %d %s\n\n" % (number, self.options.get("id", "").encode()))
        self.send_part(b"")

    def respond_to_bytes(self) -> None:
        """Responds with as many bytes as the last part of the path says."""
        self.respond(200, content_length=self.argument)
        block = bytes(range(256)) * 256
        for start in range(0, int(self.argument), len(block)):
            self.wfile.write(block[: int(self.argument) - start])

    def respond_to_set(self) -> None:
        events[self.argument].set()
        self.respond_with(True)

    def respond_to_wait(self) -> None:
        self.respond_with(events[self.argument].wait(TIMEOUT))

    def respond_to_hold(self) -> None:
        """Sends a part, and the last one after the event NAME. Sets the event NAME-closed if the client leaves."""
        self.start_stream()
        self.send_part(b"first")
        self.hold()
        self.send_part(b"last")
        self.send_part(b"")

    def respond_to_silent(self) -> None:
        """Like `hold`, but sends nothing before the event."""
        b"".join(self.read_body())
        self.hold()
        self.respond_with(os.getpid())

    def hold(self) -> None:
        events[f"{self.argument}-started"].set()
        while not events[self.argument].wait(0.01):
            is_readable, _, _ = select.select([self.connection], [], [], 0)
            if is_readable and not self.connection.recv(1, socket.MSG_PEEK):
                events[f"{self.argument}-closed"].set()
                raise ConnectionAbortedError

    def respond_to_early(self) -> None:
        """Responds before the end of the upload, then reads the rest or closes the connection."""
        self.respond(413, b"too large", content_length="9")
        if self.argument == "read":
            b"".join(self.read_body())
        self.close_connection = True

    def respond_to_duplex(self) -> None:
        """Sends each part of the request back before the next one arrives."""
        self.start_stream()
        for data in self.read_body():
            self.send_part(data.upper())
        self.send_part(b"")

    def respond_to_die(self) -> None:
        """Kills this server before the response, within its head, or after its first part.

        The body is the path of a file, which is created first. If it exists, the server survives.
        """
        path = b"".join(self.read_body()).decode()
        if os.path.exists(path):
            return self.respond_with([os.getpid(), path])
        open(path, "w").close()
        if self.argument == "head":
            self.wfile.write(b"H")
        if self.argument == "later":
            self.start_stream()
            self.send_part(b"first")
        os.kill(os.getpid(), signal.SIGKILL)

    def respond_to_refuse(self) -> None:
        """Counts the request, and closes the connection without a response."""
        b"".join(self.read_body())
        refusals[self.argument] += 1
        self.close_connection = True

    def respond_to_refusals(self) -> None:
        self.respond_with(refusals[self.argument])

    def respond_to_upgrade(self) -> None:
        """Sends everything back in upper case after a change of the protocol."""
        self.respond(101, connection="Upgrade", upgrade=self.headers["upgrade"])
        while data := self.connection.recv(1024):
            self.connection.sendall(data.upper())
        events["upgrade-closed"].set()
        self.close_connection = True

    def respond_to_child(self) -> None:
        """Starts a process in a session of its own and without an environment, and creates a file."""
        script = "trap '' TERM; " * (self.argument == "stubborn") + "echo; exec sleep 1000"
        # The code for macOS finds such a process only by this variable.
        is_portable = sys.platform != "linux" or os.environ.get("MOSEC_TEST_PORTABLE") == "1"
        env = {"MOSEC_INTERNAL_MARK": os.environ["MOSEC_INTERNAL_MARK"]} if is_portable else {}
        child = subprocess.Popen(["sh", "-c", script], stdout=subprocess.PIPE, start_new_session=True, env=env)
        assert child.stdout is not None
        child.stdout.readline()
        path = os.path.join(os.environ["TMPDIR"], "left")
        open(path, "w").close()
        self.respond_with([child.pid, path])


if __name__ == "__main__":
    parser = argparse.ArgumentParser()
    parser.add_argument("--socket")
    parser.add_argument("--port", type=int)
    parser.add_argument("--config")
    arguments = parser.parse_args()
    signal.signal(signal.SIGUSR1, lambda _number, _frame: events["signal"].set())
    if "EXIT" in os.environ:
        sys.exit("no such model")
    Server(arguments.socket or ("127.0.0.1", arguments.port)).serve_forever()
