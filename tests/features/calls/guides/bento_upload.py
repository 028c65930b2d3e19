"""Processes on CPUs prepare an upload for a model on a GPU, and both stages scale by themselves."""

import numpy as np
from pydantic import BaseModel

from mosec import Handle, Response, Runtime, Server, Upload, Worker


class Style(BaseModel):
    ink: int
    paper: int = 0
    threshold: int = 128
    repeat: int = 1


class Order(BaseModel):
    picture: Upload
    style: Style


class Paint(Worker):
    def forward(self, item: tuple[np.ndarray, Style]) -> np.ndarray:
        mask, style = item
        return np.where(mask, style.ink, style.paper).repeat(style.repeat).astype(np.uint8)


class Prepare(Worker):
    def __init__(self, paint: Handle) -> None:
        self.paint = paint

    async def forward(self, order: Order) -> Response:
        pixels = np.frombuffer(order.picture.data, np.uint8)
        painted = await self.paint((pixels > order.style.threshold, order.style))
        return Response(painted.tobytes(), content_type="application/octet-stream")


server = Server(timeout="5m")
paint = Runtime(Paint, gpus=1, max_replicas=2)
server.append_worker(Prepare, calls={"paint": paint}, cpus=1, replicas=2, max_replicas=4)

if __name__ == "__main__":
    server.run()
