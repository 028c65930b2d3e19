"""Workers of each kind that return what they get. The query of a request steers them."""

import os
import tempfile
import time
from pathlib import Path
from typing import Any

from mosec import Context, FileResponse, HTTPError, Server, Upload, Worker


class Raw(Worker):
    resp_mime_type = "video/mp4"

    def deserialize(self, data: bytes) -> bytes:
        return data

    def serialize(self, data: bytes) -> bytes:
        return data

    def forward(self, data: bytes, ctx: Context) -> bytes:
        if log := ctx.query.get("log"):
            with open(log, "a") as file:
                print(os.getpid(), file=file)
        while not (Path(ctx.query.get("gate", "/")).exists() or ctx.cancelled()):
            time.sleep(0.01)
        if not Path(ctx.query.get("needs", "/")).exists():
            raise HTTPError(409, "a file is missing")
        return bytes(int(ctx.query["size"])) if "size" in ctx.query else data


class Batching(Raw):
    def forward(self, data: Any) -> Any:
        return data


class Concurrent(Raw):
    async def forward(self, data: Any) -> Any:
        return data


class Typed(Worker):
    def forward(self, data: Upload) -> FileResponse:
        with tempfile.NamedTemporaryFile(delete=False) as file:
            file.write(data.data)
        return FileResponse(file.name, filename=data.filename, delete=True)


if __name__ == "__main__":
    server = Server(max_request_size="1GiB", timeout="5m")
    server.append_worker(Raw, route="/raw", jobs=True)
    server.append_worker(Typed, route="/typed", jobs=True)
    server.run()
