"""An engine whose ranks each add `10 ** rank` to the number in a request, so that an answer proves that all took part.

Like vLLM, no rank notices that another has ended until a request needs it. Rank 0 then responds with 500, and fails.
It exits soon afterwards, unless the variable `STAYS` is set.
While the file `hold` exists in the directory `STATE`, requests with a negative number wait.
While `hold-start` exists, no rank completes its start.
"""

import os
import socket
import sys
import threading
import time
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import TextIO

STATE = Path(os.environ["STATE"])
RANKS = int(os.environ.get("RANKS", "2"))


def follow(rank: int, leader: tuple[str, int]) -> None:
    while True:
        try:
            connection = socket.create_connection(leader).makefile("rw", buffering=1)
            break
        except ConnectionRefusedError:
            time.sleep(0.05)
    for line in connection:
        print(int(line) + 10**rank, file=connection, flush=True)
    threading.Event().wait()


class Handler(BaseHTTPRequestHandler):
    others: list[TextIO]
    lock = threading.Lock()
    is_broken = False

    def do_GET(self) -> None:
        self.respond(503 if Handler.is_broken else 200, "")

    def do_POST(self) -> None:
        number = int(self.rfile.read(int(self.headers["content-length"])))
        while number < 0 and (STATE / "hold").exists():
            (STATE / "held").touch()
            (STATE / f"held-by-{os.getpid()}").touch()
            time.sleep(0.05)
        try:
            with self.lock:
                for other in self.others:
                    print(number, file=other, flush=True)
                    number = int(other.readline())
        except (OSError, ValueError):
            Handler.is_broken = True
            self.respond(500, "a rank has ended")
            if not os.environ.get("STAYS"):
                threading.Timer(0.2, os._exit, [1]).start()
        else:
            self.respond(200, str(number + 1))

    def respond(self, status: int, text: str) -> None:
        self.send_response(status)
        self.send_header("content-length", str(len(text)))
        self.end_headers()
        self.wfile.write(text.encode())

    def log_message(self, *_arguments: object) -> None: ...


def lead(leader: tuple[str, int], port: int) -> None:
    with socket.create_server(leader) as server:
        Handler.others = [server.accept()[0].makefile("rw", buffering=1) for _ in range(RANKS - 1)]
    ThreadingHTTPServer(("127.0.0.1", port), Handler).serve_forever()


if __name__ == "__main__":
    rank, leader = int(sys.argv[1]), (sys.argv[2], int(sys.argv[3]))
    print(f"rank {rank} starts", flush=True)
    if os.environ.get("BROKEN_HOST"):
        sys.exit("this host is broken")
    while (STATE / "hold-start").exists():
        time.sleep(0.05)
    if rank == 0:
        lead(leader, int(sys.argv[4]))
    follow(rank, leader)
