"""Parts of bare servers, which show the lowest cost of a worker in asyncio that calls models in other processes.

nginx takes the place of the gateway, and calls go directly to their model. There are no queues, limits, timeouts,
retries or metrics.
"""

import asyncio
import contextlib
import multiprocessing
import pickle
import signal
import socket
import subprocess
import tempfile
from collections import deque
from collections.abc import Callable
from multiprocessing.connection import Connection
from pathlib import Path
from typing import Any

NGINX = """
daemon off;
master_process off;
user root;
pid nginx.pid;
events {{ worker_connections 8192; }}
http {{
    access_log off;
    client_body_temp_path body;
    proxy_temp_path proxy;
    fastcgi_temp_path fastcgi;
    scgi_temp_path scgi;
    uwsgi_temp_path uwsgi;
    keepalive_requests 1000000000;
    proxy_http_version 1.1;
    proxy_set_header Upgrade $http_upgrade;
    proxy_set_header Connection "";
    upstream worker {{
        server unix:{socket};
        keepalive 256;
        keepalive_requests 1000000000;
    }}
    server {{
        listen {address};
        location /healthz {{ return 200; }}
        location / {{ proxy_pass http://worker; }}
    }}
}}
"""


class Model:
    """A process that runs one batch at a time. Create it before the event loop."""

    def __init__(self, forward: Callable[[list[Any]], list[Any]], max_batch_size: int) -> None:
        self._max_batch_size = max_batch_size
        self._connection, theirs = multiprocessing.Pipe()
        multiprocessing.get_context("fork").Process(target=_run_batches, args=(forward, theirs), daemon=True).start()
        self._waiting: deque[tuple[Any, asyncio.Future[Any]]] = deque()
        self._running: list[asyncio.Future[Any]] = []
        self._loop: asyncio.AbstractEventLoop | None = None

    def __call__(self, item: Any) -> asyncio.Future[Any]:
        if self._loop is None:
            self._loop = asyncio.get_running_loop()
            self._loop.add_reader(self._connection, self._receive)
        if not (self._waiting or self._running):
            self._loop.call_soon(self._send)
        self._waiting.append((item, future := self._loop.create_future()))
        return future

    def _send(self) -> None:
        if batch := [self._waiting.popleft() for _ in range(min(len(self._waiting), self._max_batch_size))]:
            self._running = [future for _, future in batch]
            self._connection.send_bytes(pickle.dumps([item for item, _ in batch]))

    def _receive(self) -> None:
        futures, self._running = self._running, []
        for future, result in zip(futures, pickle.loads(self._connection.recv_bytes()), strict=True):
            if not future.done():
                future.set_result(result)
        self._send()


def _run_batches(forward: Callable[[list[Any]], list[Any]], connection: Connection) -> None:
    while True:
        connection.send_bytes(pickle.dumps(forward(pickle.loads(connection.recv_bytes()))))


def serve(create_protocol: Callable[[], asyncio.Protocol], address: str) -> None:
    """Serves the connections that nginx passes on from `address`, until SIGTERM."""

    async def accept(listener: socket.socket) -> None:
        server = await asyncio.get_running_loop().create_unix_server(create_protocol, sock=listener, backlog=4096)
        await server.serve_forever()

    signal.signal(signal.SIGTERM, signal.default_int_handler)
    with contextlib.suppress(KeyboardInterrupt), tempfile.TemporaryDirectory() as directory:
        path, config = f"{directory}/worker.sock", Path(directory, "nginx.conf")
        config.write_text(NGINX.format(socket=path, address=address))
        listener = socket.create_server(path, family=socket.AF_UNIX)
        with subprocess.Popen(["nginx", "-e", "stderr", "-p", directory, "-c", config]) as nginx:
            try:
                asyncio.run(accept(listener))
            finally:
                nginx.terminate()
