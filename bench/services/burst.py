"""One worker that takes 100 ms for a batch of up to 16 requests, and responds with the size of the batch."""

import time
from typing import Any

from mosec import Server, Worker


class Size(Worker):
    def forward(self, data: list[Any]) -> list[int]:
        time.sleep(0.1)
        return [len(data)] * len(data)


if __name__ == "__main__":
    server = Server()
    server.append_worker(Size, max_batch_size=16, max_wait_time=50)
    server.run()
