"""Routes that take and return typed JSON and files. In `STATE`, `calls` lists their work, and other files steer it."""

import os
import time
from pathlib import Path
from typing import Any

import msgspec

from mosec import Response, Server, Upload, ValidationError, Worker


def process(text: str) -> None:
    state = Path(os.environ["STATE"])
    with (state / "calls").open("a") as calls:
        print(text, file=calls)
    while text == "gate" and not (state / "open").exists():
        time.sleep(0.01)
    if text == "bad" and not (state / "repaired").exists():
        raise ValidationError("as requested")


class Order(msgspec.Struct):
    id: str
    text: str
    price: float = 1.5


class Scan(msgspec.Struct):
    page: Upload
    dpi: int


class Typed(Worker):
    def forward(self, order: Order) -> Order:
        process(order.text)
        return order


class Untyped(Worker):
    def forward(self, data: Any) -> Any:
        if data == "raise":
            raise KeyError("a defect")
        return [float("nan")] if data == {"nan": True} else data


class Streaming(Worker):
    def forward(self, data: Any) -> Response:
        # The response of an engine. The parts of a worker that yields would be joined to JSON.
        return Response('data: {"n": 1}\n\ndata: [DONE]\n\n', content_type="text/event-stream")


class Read(Worker):
    def forward(self, scan: Scan) -> dict[str, Any]:
        process(text := bytes(scan.page.data).decode())
        return {"name": scan.page.filename, "text": text, "dpi": scan.dpi}


class Draw(Worker):
    resp_mime_type = "image/png"

    def deserialize(self, data: bytes) -> bytes:
        return bytes(data)

    def forward(self, data: bytes) -> bytes:
        return b"\x89PNG" + data

    def serialize(self, data: bytes) -> bytes:
        return data


class Undeclared(Worker):
    def forward(self, data: Any) -> Response:
        return Response(b"\xff\xd8\xff", content_type="image/jpeg")


class Count(msgspec.Struct):
    id: int


class Counted(Worker):
    def forward(self, count: Count) -> Count:
        return count


if __name__ == "__main__":
    server = Server()
    for worker in (Typed, Untyped, Streaming, Read, Draw, Undeclared):
        server.append_worker(worker, route=f"/{worker.__name__.lower()}", jobs=True)
    for worker in (Counted, Typed, Draw):
        server.append_worker(worker, route="/shared", models=[f"org/{worker.__name__}"], jobs=True)
    server.run()
