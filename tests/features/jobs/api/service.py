"""A service with each kind of route that takes jobs. With `engine PORT`, it runs as its own engine."""

import json
import os
import sys
import time
from collections.abc import AsyncIterator
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Any

from mosec import Context, Response, Server, Worker


class Steered(Worker):
    """Does what its request says."""

    def __init__(self, model: str = "") -> None:
        self.model = model

    def forward(self, data: Any, ctx: Context) -> Any:
        if "log" in data:
            with Path(data["log"]).open("a") as log:
                log.write("job " if ctx.job_id else "client ")
        if "gate" in data:
            if "silent" not in data:
                ctx.progress(0.25)
            while not Path(data["gate"]).exists() and ("stubborn" in data or not ctx.cancelled()):
                time.sleep(0.005)
        if "variable" in data:
            return os.environ.get(data["variable"])
        if "status" in data:
            return Response({"own": True}, status=data["status"], headers={"x-own": "yes"})
        return {"data": data, "query": dict(ctx.query)}


class Raw(Worker):
    request_headers = ("content-type",)

    def deserialize(self, data: Any) -> Any:
        return bytes(data)

    def serialize(self, data: Any) -> Any:
        return data

    def forward(self, data: Any, ctx: Context) -> Any:
        return ctx.headers.get("content-type", "").encode() + data


class Sizes(Worker):
    def forward(self, data: Any) -> Any:
        while not Path(data[0]["gate"]).exists():
            time.sleep(0.005)
        return [len(data)] * len(data)


class Yields(Worker):
    def __init__(self, steered: Any) -> None:
        self.steered = steered

    async def forward(self, data: Any) -> AsyncIterator[Any]:
        yield "first"
        yield (await self.steered(data))["data"]


class Engine(BaseHTTPRequestHandler):
    def do_GET(self) -> None:
        self.respond(b"engine")

    def do_POST(self) -> None:
        data = json.loads(self.rfile.read(int(self.headers["content-length"])))
        while "gate" in data and not Path(data["gate"]).exists():
            time.sleep(0.005)
        if "busy" in data and not Path(data["busy"]).exists():
            Path(data["busy"]).touch()
            return self.respond(b"busy", status=data["status"])
        headers = {name.lower(): value for name, value in self.headers.items()}
        usage = {"prompt_tokens": 3, "completion_tokens": 4}
        body = json.dumps({"path": self.path, "headers": headers, "usage": usage}).encode()
        return self.respond(body.ljust(data.get("size", 0)), data.get("missing", 0))

    def respond(self, body: bytes, missing: int = 0, status: int = 200) -> None:
        self.send_response_only(status)
        self.send_header("content-length", str(len(body) + missing))
        self.end_headers()
        self.wfile.write(body)


MODEL = os.environ.get("MODEL", "")
ENGINE = f"{sys.executable} {__file__} engine {{port}}"


def serve() -> None:
    server = Server()
    # With `parallel`, no job is claimed ahead, so its status does not depend on earlier tests.
    steered = server.append_worker(Steered, route="/steered", jobs={"parallel": 1}, args={"model": MODEL})
    if "ALL_ROUTES" in os.environ:
        server.append_worker(Raw, route="/raw", jobs=True, public=True)
        server.append_worker(Raw, route="/plain")
        server.append_worker(Sizes, route="/sizes", jobs=True, max_batch_size=4, max_wait_time=1000)
        server.append_worker(Yields, route="/yields", jobs=True, calls={"steered": steered})
        server.append_engine(ENGINE, models=["m", "alias"], jobs=True)
    server.run()


if __name__ == "__main__":
    if sys.argv[1:2] == ["engine"]:
        ThreadingHTTPServer(("127.0.0.1", int(sys.argv[2])), Engine).serve_forever()
    else:
        serve()
