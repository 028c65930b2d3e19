"""A slow and lossy path for the datagrams between one client and a server, which records each of them."""

import contextlib
import itertools
import socket
import time
from collections.abc import Iterator
from dataclasses import dataclass
from queue import SimpleQueue
from threading import Event, Thread

# Seconds in each direction. The time that a busy process needs to respond is small beside this.
DELAY = 0.4
# One in this many datagrams to the server is lost.
LOSS_INTERVAL = 8

Address = tuple[str, int]


@dataclass
class Datagram:
    size: int
    is_to_server: bool
    arrived: float
    is_lost: bool
    forwarded: float = 0


def _parse(address: str) -> Address:
    host, port = address.split(":")
    return host, int(port)


@contextlib.contextmanager
def relay(listen: str, target: str, is_bad: Event) -> Iterator[list[Datagram]]:
    """Forwards datagrams until the end of the `with` block. The path is perfect until `is_bad` is set."""
    datagrams: list[Datagram] = []
    delayed: SimpleQueue[tuple[Datagram, bytes, Address] | None] = SimpleQueue()
    server, stop = _parse(target), Event()

    def receive() -> None:
        losses = itertools.cycle([False] * (LOSS_INTERVAL - 1) + [True])
        client = server
        while not stop.is_set():
            with contextlib.suppress(TimeoutError):
                data, source = path.recvfrom(65536)
                if is_to_server := source != server:
                    client = source
                is_lost = is_bad.is_set() and is_to_server and next(losses)
                datagrams.append(datagram := Datagram(len(data), is_to_server, time.time(), is_lost))
                if not is_lost:
                    delayed.put((datagram, data, server if is_to_server else client))
        delayed.put(None)

    def forward() -> None:
        for datagram, data, destination in iter(delayed.get, None):
            if is_bad.is_set():
                time.sleep(max(datagram.arrived + DELAY - time.time(), 0))
            datagram.forwarded = time.time()
            path.sendto(data, destination)

    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as path:
        path.bind(_parse(listen))
        path.settimeout(0.2)
        threads = [Thread(target=receive), Thread(target=forward)]
        for thread in threads:
            thread.start()
        try:
            yield datagrams
        finally:
            stop.set()
            for thread in threads:
                thread.join()
