"""A client for the workers of socket_service/live.py."""

import json
from typing import Any

import pytest
from kit import TIMEOUT, fetch
from websockets.exceptions import ConnectionClosed, InvalidStatus
from websockets.sync import client


def connect(url: str, **options: Any) -> Any:
    defaults = {"open_timeout": TIMEOUT, "ping_interval": None, "proxy": None, "max_size": None}
    return client.connect(url.replace("http", "ws", 1), **defaults | options)


def ask(socket: Any, message: Any) -> Any:
    socket.send(message if isinstance(message, str) else json.dumps(message, default=str))
    return json.loads(socket.recv(TIMEOUT))


def close_code(socket: Any) -> int:
    """Expects the end of the connection instead of a message."""
    with pytest.raises(ConnectionClosed) as closed:
        socket.recv(TIMEOUT)
    return closed.value.rcvd.code if closed.value.rcvd else 1006


def handshake(url: str, **options: Any) -> int:
    try:
        with connect(url, **options):
            return 101
    except InvalidStatus as error:
        return error.response.status_code


def count(url: str, status: int) -> float:
    """Returns the number of requests that a gateway has counted with this status."""
    lines = fetch(f"{url}/metrics").body.decode().splitlines()
    own = [line for line in lines if line.startswith("mosec_gateway_requests_total{") and f'code="{status}"' in line]
    return sum(float(line.split()[-1]) for line in own)
