"""A worker and an engine that pass each request through a file."""

import http.server
import json
import os
import shutil
import subprocess
import sys
import tempfile
import time
import uuid
from pathlib import Path

import mosec

HERE = Path(__file__).resolve().parent


def pass_through_file(order):
    """`order`: the `text`, and the `file`, which may contain {here}, {temp} and {pid}."""
    path = Path(order["file"].format(here=HERE, temp=tempfile.gettempdir(), pid=os.getpid()))
    path.parent.mkdir(exist_ok=True)
    if order.get("by_child"):
        subprocess.run(["sh", "-c", 'printf %s "$0" >"$1"', order["text"], path], check=True)
    elif order.get("rename"):
        unique = path.with_name(str(uuid.uuid4()))
        unique.write_text(order["text"])
        unique.replace(path)
    else:
        path.write_text(order["text"])
    time.sleep(0.02)  # the work of a model, in which the other replica can replace the file
    text = path.read_text()
    if order.get("in_directory"):
        shutil.rmtree(path.parent)
    return {"text": text, "pid": os.getpid(), "directory": os.getcwd()}


class Scratch(mosec.Worker):
    def forward(self, order):
        return pass_through_file(order)


class AsyncScratch(mosec.Worker):
    async def forward(self, order):
        return pass_through_file(order)


class Engine(http.server.BaseHTTPRequestHandler):
    def do_GET(self):
        self.reply({})

    def do_POST(self):
        self.reply(pass_through_file(json.loads(self.rfile.read(int(self.headers["content-length"])))))

    def reply(self, value):
        body = json.dumps(value).encode()
        self.send_response(200)
        self.send_header("content-length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)

    def log_message(self, *_arguments):
        pass


if __name__ == "__main__" and sys.argv[1].isdecimal():
    http.server.ThreadingHTTPServer(("127.0.0.1", int(sys.argv[1])), Engine).serve_forever()
elif __name__ == "__main__":
    server = mosec.Server()
    server.append_worker(Scratch, num=2, route="/private", private_directory=True)
    server.append_worker(Scratch, num=2, route="/shared")
    server.run()
