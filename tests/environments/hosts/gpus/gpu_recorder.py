"""A worker and an engine that record their GPUs in the directory `RECORDS`."""

import http.server
import os
import sys
import threading
from pathlib import Path

import mosec


def record(name, text):
    with (Path(os.environ["RECORDS"]) / name).open("a") as file:
        file.write(f"{text}\n")


class Model(mosec.Worker):
    def __init__(self):
        self.devices = os.environ.get("CUDA_VISIBLE_DEVICES", "all")
        record("starts", self.devices)

    def forward(self, number):
        record("calls", f"{number} {self.devices}")
        if (Path(os.environ["RECORDS"]) / f"hang-{self.devices}").exists():
            record("hanging", number)
            threading.Event().wait()
        return self.devices


class Engine(http.server.BaseHTTPRequestHandler):
    def do_GET(self):
        self.send_response(200)
        self.send_header("content-length", "0")
        self.end_headers()


if __name__ == "__main__":
    record("starts", f"{os.environ['CUDA_VISIBLE_DEVICES']} by {os.environ['CUDA_DEVICE_ORDER']}")
    http.server.ThreadingHTTPServer(("127.0.0.1", int(sys.argv[1])), Engine).serve_forever()
