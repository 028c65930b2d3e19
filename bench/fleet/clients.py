"""Clients for WebSockets and jobs. Like those for HTTP, they return a `Result` for each request."""

import asyncio
import contextlib
import json
import random
import time
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor

from kit import fetch, wait_until
from overload.arrivals import RIGHT, WRONG, Client, Request, Result, Schedule

UPGRADE = (
    "connection: upgrade\r\nupgrade: websocket\r\n"
    "sec-websocket-version: 13\r\nsec-websocket-key: AAAAAAAAAAAAAAAAAAAAAA==\r\n"
)
# Parts of a frame: the first byte of a whole text message, and the bit of the second byte that announces a mask.
TEXT, MASKED = 0x81, 0x80
# Each submission waits for the disk, so a single client could be slower than the replicas.
SUBMITTERS = 32


class WebSocketClient(Client):
    """Opens a connection for each request, and exchanges one message of less than 126 bytes."""

    async def _exchange(self, address: str, request: Request) -> tuple[str, bytes]:
        host, port = address.split(":")
        reader, writer = await asyncio.open_connection(host, port)
        with contextlib.closing(writer):
            writer.write(f"GET {self._path} HTTP/1.1\r\nhost: {address}\r\n{UPGRADE}\r\n".encode())
            status = (await reader.readuntil(b"\r\n\r\n")).decode().split()[1]
            if status != "101":
                return status, b""
            # A mask of zeros leaves the message as it is.
            writer.write(bytes([TEXT, MASKED | len(request.body), 0, 0, 0, 0]) + request.body)
            kind, length = await reader.readexactly(2)
            if kind != TEXT:
                raise EOFError("the server has closed the WebSocket")
            return "200", await reader.readexactly(length)


class JobClient:
    """Submits all jobs before it reads any result, because polling would disturb the cluster.

    A result has the time at which its worker has finished, on the clock that all processes of this machine share.
    """

    def __init__(self, addresses: Sequence[str], path: str) -> None:
        self._addresses = addresses
        self._path = path

    def send(self, schedule: Schedule) -> list[Result]:
        start, balancer, submissions = time.monotonic(), random.Random(0), []

        def submit(address: str, request: Request) -> tuple[float, str]:
            return time.monotonic() - start, self._submit(address, request)

        with ThreadPoolExecutor(SUBMITTERS) as threads:
            for due, request in schedule:
                time.sleep(max(start + due - time.monotonic(), 0))
                submissions.append(threads.submit(submit, balancer.choice(self._addresses), request))
        results = []
        for (due, request), submission in zip(schedule, submissions, strict=True):
            sent, url = submission.result()
            answer = json.loads(self._wait_for_result(url))
            outcome = RIGHT if request.is_right(json.dumps(answer["item"]).encode()) else WRONG
            results.append(Result(request, due, sent, answer["finished"] - start, outcome))
        return results

    def _submit(self, address: str, request: Request) -> str:
        """Returns the URL of the result."""
        response = fetch(f"{address}{self._path}", request.body, {"prefer": "respond-async"})
        if response.status != 202:
            raise RuntimeError(f"a job was rejected: {response}")
        return f"{address}{response.headers['location']}/result"

    def _wait_for_result(self, url: str) -> bytes:
        response = wait_until(lambda: None if (found := fetch(url)).status == 409 else found, url, pause=0.2)
        if response.status != 200:
            raise RuntimeError(f"a job has failed: {response}")
        return response.body
