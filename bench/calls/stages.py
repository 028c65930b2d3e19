"""The three callees of service.py as the stages of one route, without a caller."""

from typing import Any

from patterns import AMOUNTS, MAX_BATCH_SIZE
from service import Add

from mosec import Server


class First(Add):
    def forward(self, requests: list[Any]) -> list[int]:
        return super().forward([request["number"] for request in requests])


class Last(Add):
    def forward(self, numbers: list[int]) -> list[Any]:
        return [[number] for number in super().forward(numbers)]


if __name__ == "__main__":
    server = Server()
    for worker, amount in zip((First, Add, Last), AMOUNTS.values(), strict=True):
        server.append_worker(worker, args={"amount": amount}, max_batch_size=MAX_BATCH_SIZE, max_wait="0s")
    server.run()
