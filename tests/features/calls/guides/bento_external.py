"""Another pipeline has no handle, so the worker uses HTTP. Set UPSTREAM to the URL of bento_sequence.py."""

import json
import os
from urllib.request import urlopen

from mosec import Server, Worker


class Largest(Worker):
    def forward(self, values: list[float]) -> float:
        with urlopen(os.environ["UPSTREAM"], json.dumps(values).encode(), timeout=2) as response:
            return max(json.load(response))


server = Server()
server.append_worker(Largest)

if __name__ == "__main__":
    server.run()
