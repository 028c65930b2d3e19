"""Chooses a port for an engine that no other replica of this host has chosen.

An engine may load for minutes before it listens. If another one took its port meanwhile, that one would pass the health
check and answer its requests, perhaps with another model.
"""

import contextlib
import errno
import socket

# The sockets whose names mark the ports of this process as reserved. Linux frees such a name when its process ends.
_marks: list[socket.socket] = []


def reserve() -> int:
    """Returns a port on 127.0.0.1 that is free, and stays reserved until this process ends."""
    # The rejected ports stay open, so that the system does not offer them again.
    with contextlib.ExitStack() as probes:
        while True:
            port = int(probes.enter_context(socket.create_server(("127.0.0.1", 0))).getsockname()[1])
            if _mark(port):
                return port


def _mark(port: int) -> bool:
    """Returns false if another replica has the port. macOS has no such names, but offers its ports in turn."""
    mark = socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM)
    try:
        mark.bind(f"\0mosec-engine-port-{port}")
    except OSError as error:
        mark.close()
        return error.errno != errno.EADDRINUSE
    _marks.append(mark)
    return True
