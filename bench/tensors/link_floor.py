"""Measures the CPU time that any encrypted link adds to an echo, apart from the framing and the copies of its own."""

import socket
import subprocess
import time
from concurrent.futures import ThreadPoolExecutor

# A request and its response are each encrypted and decrypted.
PASSES = 4


def encryption_seconds(size: int) -> float:
    """Uses the cipher of a link, and blocks as large as its packets on loopback."""
    command = ["openssl", "speed", "-mr", "-seconds", "1", "-bytes", "65000", "-evp", "aes-128-gcm"]
    output = subprocess.run(command, capture_output=True, text=True, check=True).stdout
    [result] = [line for line in output.splitlines() if line.startswith("+F:")]
    return PASSES * size / float(result.rpartition(":")[2])


def kernel_seconds(size: int, seconds: float) -> float:
    """Returns the CPU time of both ends for one echo over TCP on loopback."""

    def echo(connection: socket.socket) -> None:
        data = bytearray(size)
        with connection:
            while connection.recv_into(data, size, socket.MSG_WAITALL):
                connection.sendall(data)

    with socket.create_server(("127.0.0.1", 0)) as server, ThreadPoolExecutor(1) as thread:
        with socket.create_connection(server.getsockname()) as client:
            thread.submit(echo, server.accept()[0])
            data, count = bytearray(size), 0
            start, end = time.process_time(), time.monotonic() + seconds
            while time.monotonic() < end:
                client.sendall(data)
                client.recv_into(data, size, socket.MSG_WAITALL)
                count += 1
        return (time.process_time() - start) / count
