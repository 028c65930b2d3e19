"""A worker that crashes, hangs or exhausts memory if a request contains `fault`."""

import ctypes
import os
import tempfile
import time

from mosec import Server, Worker


class Faulty(Worker):
    def __init__(self):
        super().__init__()
        time.sleep(float(os.environ.get("LOAD_SECONDS", "0")))

    def forward(self, data):
        match data.get("fault"):
            case "exit":
                os._exit(3)
            case "segfault":
                ctypes.string_at(0)
            case "memory":
                return len(b"x" * (1 << 30))
            case "growth":
                blocks = []
                for _ in range(512):
                    blocks.append(b"x" * (2 << 20))
                    time.sleep(0.005)
            case "cache":
                with tempfile.TemporaryFile() as file:
                    file.truncate(300 << 20)
                    while file.read(1 << 20):
                        pass
            case "hang":
                return sum(range(10**13))  # cannot be interrupted by signals
        return data


if __name__ == "__main__":
    server = Server()
    server.append_worker(Faulty)
    server.run()
