"""A worker that crashes if a request contains `"crash": true`."""

import os

from mosec import Server, Worker


class Poison(Worker):
    def forward(self, data):
        if any(item["crash"] for item in data):
            os._exit(1)
        return data


if __name__ == "__main__":
    server = Server()
    server.append_worker(Poison, num=2, max_batch_size=8)
    server.run()
