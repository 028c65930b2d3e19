"""A network between a gateway and PostgreSQL that breaks one transaction."""

import contextlib
import select
import socket
import threading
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
        while data := (source := select.select([gateway, database], [], [])[0][0]).recv(1 << 16):
            if source is database:
                if fault == "lose the answer" and b"COMMIT\0" in data:
                    return
                gateway.sendall(data)
                continue
            for key in [key for key in list(self.server.faults) if key in data]:
                fault = self.server.faults.pop(key)
            if fault == "stall the statement" or (fault == "stall the commit" and b"COMMIT\0" in data):
                # The server sees a client that has paused, and must end the connection itself.
                database.sendall(data[:-30])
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
