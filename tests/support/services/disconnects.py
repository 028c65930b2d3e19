"""Two stages. The second processes a batch of two requests until one of the clients disconnects."""

import time

from mosec import Server, Worker


class Prepare(Worker):
    def forward(self, data):
        return data


class Run(Worker):
    request_headers = ["x-client"]

    def forward(self, data, ctx):
        """Returns the size of the batch and the clients that have disconnected. Writes the size to a file first."""
        disconnected = []
        with open(data[0]["log"], "a") as log:
            log.write(f"{len(data)}\n")
        while len(data) > 1 and not disconnected:
            disconnected = [item.headers["x-client"] for item in ctx if item.cancelled()]
            time.sleep(0.01)
        return [{"batch": len(data), "disconnected": disconnected}] * len(data)


if __name__ == "__main__":
    server = Server()
    server.append_worker(Prepare)
    server.append_worker(Run, max_batch_size=2, timeout=60)
    server.run()
