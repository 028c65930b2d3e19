"""Addresses that no other test can take, even in another run on the same machine."""

import atexit
import contextlib
import itertools
import os
import socket

# Each process has its own loopback address. Rust tests use those below 127.128.0.0. All of these addresses have the
# same length, so that tests can replace them in stored data.
HOST = f"127.{128 + os.getpid() // 155**2 % 127}.{100 + os.getpid() // 155 % 155}.{100 + os.getpid() % 155}"
# The kernel does not choose these ports for other sockets.
_PORTS = itertools.cycle(range(20000, 30000))


def free_address() -> str:
    """Returns `HOST:port` with a port that is free for TCP and UDP. It stays free while its daemon restarts."""
    for port in itertools.islice(_PORTS, 1000):
        with socket.socket() as tcp, socket.socket(type=socket.SOCK_DGRAM) as udp, contextlib.suppress(OSError):
            tcp.bind((HOST, port))
            udp.bind((HOST, port))
            return f"{HOST}:{port}"
    raise OSError(f"{HOST} has no free port")


def free_port() -> int:
    """Reserves a TCP port on all IPv4 addresses until this process ends, for a server that cannot use `HOST`.

    A server with `SO_REUSEADDR` can still open the port, because this process does not listen.
    """
    reservation = socket.socket()
    atexit.register(reservation.close)
    reservation.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
    reservation.bind(("0.0.0.0", 0))
    return int(reservation.getsockname()[1])
