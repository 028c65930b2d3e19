"""A caller and three callees, each with one replica."""

from typing import Any

from patterns import AMOUNTS, MAX_BATCH_SIZE, respond

from mosec import Handle, Runtime, Server, Worker


class Add(Worker):
    def __init__(self, amount: int) -> None:
        self.amount = amount

    def forward(self, numbers: list[int]) -> list[int]:
        return [number + self.amount for number in numbers]


class Caller(Worker):
    def __init__(self, first: Handle, second: Handle, third: Handle) -> None:
        self.callees = first, second, third

    async def forward(self, request: dict[str, Any]) -> list[int]:
        return await respond(request, self.callees)


if __name__ == "__main__":
    calls = {
        name: Runtime(Add, args={"amount": amount}, max_batch_size=MAX_BATCH_SIZE, max_wait="0s")
        for name, amount in AMOUNTS.items()
    }
    server = Server()
    server.append_worker(Caller, calls=calls)
    server.run()
