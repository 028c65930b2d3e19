"""Two models get the same array at the same time."""

import asyncio

import numpy as np

from mosec import Handle, Runtime, Server, Worker


class Low(Worker):
    def forward(self, values: np.ndarray) -> np.ndarray:
        return np.floor(values)


class High(Worker):
    def forward(self, values: np.ndarray) -> np.ndarray:
        return np.ceil(values)


class Mean(Worker):
    def __init__(self, low: Handle, high: Handle) -> None:
        self.low = low
        self.high = high

    async def forward(self, data: list[float]) -> list[float]:
        values = np.array(data)
        votes = await asyncio.gather(self.low(values), self.high(values))
        return np.mean(votes, axis=0).tolist()


server = Server()
low = Runtime(Low, gpus=1, memory="2GiB")
high = Runtime(High, gpus=1, memory="2GiB")
server.append_worker(Mean, calls={"low": low, "high": high}, cpus=1, memory="1GiB")

if __name__ == "__main__":
    server.run()
