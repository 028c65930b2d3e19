"""A network between a gateway and PostgreSQL that is slow, or breaks one transaction."""

import contextlib
import select
import socket
import threading
import time
from collections.abc import Iterator
from socketserver import BaseRequestHandler, ThreadingTCPServer
from typing import Literal

from kit import HOST

Fault = Literal["lose the answer", "stall the commit", "stall the statement"]


class Proxy(ThreadingTCPServer):
    daemon_threads = True

    def __init__(self, target: str) -> None:
        super().__init__((HOST, 0), Relay)
        self.target, self.address = target, f"{HOST}:{self.server_address[1]}"
        #: Each fault happens once, in the next transaction that sends its key.
        self.faults: dict[bytes, Fault] = {}
        self.bytes_per_second = float("inf")
        #: The bytes of both directions, without the short packets of polls.
        self.large_bytes = 0
        #: The beginnings of the gateway's packets that name a table.
        self.queries: list[bytes] = []


class Relay(BaseRequestHandler):
    server: Proxy

    def handle(self) -> None:
        host, port = self.server.target.split(":")
        with contextlib.suppress(OSError), socket.create_connection((host, int(port))) as database:
            for each in (database, self.request):
                each.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            self.relay(self.request, database)

    def relay(self, gateway: socket.socket, database: socket.socket) -> None:
        fault = None
        while data := (source := select.select([database, gateway], [], [])[0][0]).recv(1 << 16):
            if len(data) > 8000:
                self.server.large_bytes += len(data)
                time.sleep(len(data) / self.server.bytes_per_second)
            if source is database:
                if fault == "lose the answer" and b"COMMIT\0" in data:
                    return
                gateway.sendall(data)
                continue
            if b"mosec_" in data:
                self.server.queries.append(data[:1000])
            for key in [key for key in list(self.server.faults) if key in data]:
                fault = self.server.faults.pop(key)
            if fault == "stall the statement" or (fault == "stall the commit" and b"COMMIT\0" in data):
                # The server sees a client that has paused, and must end the connection itself.
                database.sendall(data[: data.index(b"COMMIT\0") if fault == "stall the commit" else -30])
                while database.recv(1 << 16):
                    pass
                return
            database.sendall(data)


@contextlib.contextmanager
def proxy_for(target: str) -> Iterator[Proxy]:
    with Proxy(target) as proxy:
        threading.Thread(target=proxy.serve_forever, daemon=True).start()
        try:
            yield proxy
        finally:
            proxy.shutdown()
