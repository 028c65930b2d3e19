"""Addresses that no other test can take, even in another run on the same machine."""

import atexit
import contextlib
import fcntl
import itertools
import os
import socket

from .process import IS_PORTABLE

# Each process has its own loopback address. Rust tests use those below 127.128.0.0. All of these addresses have the
# same length, so that tests can replace them in stored data.
HOST = f"127.{128 + os.getpid() // 155**2 % 127}.{100 + os.getpid() // 155 % 155}.{100 + os.getpid() % 155}"
# The kernel does not choose these ports for other sockets.
_PORTS = itertools.cycle(range(20000, 30000))
if IS_PORTABLE:
    # macOS has only one loopback address. A process reserves a port by locking the byte at this offset of a file.
    HOST, _PORTS = "127.0.0.1", itertools.cycle(range(10000, 20000))
    _RESERVATIONS = os.open(f"/tmp/mosec_test_ports_{os.getuid()}", os.O_RDWR | os.O_CREAT | os.O_NOFOLLOW, 0o600)


def free_address() -> str:
    """Returns `HOST:port` with a port that is free for TCP and UDP. It stays free while its daemon restarts."""
    for port in itertools.islice(_PORTS, 10000):
        with socket.socket() as tcp, socket.socket(type=socket.SOCK_DGRAM) as udp, contextlib.suppress(OSError):
            if IS_PORTABLE:
                fcntl.lockf(_RESERVATIONS, fcntl.LOCK_EX | fcntl.LOCK_NB, 1, port)
            tcp.bind((HOST, port))
            udp.bind((HOST, port))
            return f"{HOST}:{port}"
    raise OSError(f"{HOST} has no free port")


def free_port() -> int:
    """Reserves a TCP port on all IPv4 addresses until this process ends, for a server that cannot use `HOST`.

    A server with `SO_REUSEADDR` can still open the port, because this process does not listen.
    """
    if IS_PORTABLE:  # macOS lets no second socket use the same address
        return int(free_address().partition(":")[2])
    reservation = socket.socket()
    atexit.register(reservation.close)
    reservation.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
    reservation.bind(("0.0.0.0", 0))
    return int(reservation.getsockname()[1])
