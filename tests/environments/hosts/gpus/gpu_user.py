"""Workers and an engine that create contexts on the stand-in for NVIDIA's driver when they are told to."""

import http.server
import os
import subprocess
import sys

import mosec


def create_context(gpu, pid):
    with open(os.environ["CONTEXTS"], "a") as file:
        file.write(f"{gpu} {pid}\n")


class Lazy(mosec.Worker):
    """Uses the GPU with the number in the request, in a child process. Ignores other requests."""

    def forward(self, gpu):
        if isinstance(gpu, int):
            self.child = subprocess.Popen(["sleep", "600"])
            create_context(gpu, self.child.pid)
        return os.getpid()


class WithExample(Lazy):
    example = "none"


class Engine(http.server.BaseHTTPRequestHandler):
    def do_GET(self):
        self.send_response(200)
        self.send_header("content-length", "0")
        self.end_headers()


if __name__ == "__main__":
    http.server.ThreadingHTTPServer(("127.0.0.1", int(sys.argv[1])), Engine).serve_forever()
