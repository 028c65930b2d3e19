"""A worker that runs beside containers."""

import errno
import socket

import mosec


class Echo(mosec.Worker):
    def forward(self, data: object) -> object:
        return data


class Connects(mosec.Worker):
    """Opens a Unix socket, and sends nothing."""

    def forward(self, path: str) -> str:
        with socket.socket(socket.AF_UNIX) as connection:
            return errno.errorcode.get(connection.connect_ex(path), "connected")
