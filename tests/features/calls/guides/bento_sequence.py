"""A fixed sequence needs no calls."""

import numpy as np

from mosec import Server, Worker


class Center(Worker):
    def forward(self, values: list[float]) -> np.ndarray:
        return np.array(values) - np.mean(values)


class Square(Worker):
    def forward(self, values: np.ndarray) -> list[float]:
        return (values**2).tolist()


server = Server()
server.append_worker(Center, cpus=1, memory="1GiB")
server.append_worker(Square, gpus=1, memory="2GiB")

if __name__ == "__main__":
    server.run()
