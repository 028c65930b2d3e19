"""Four workers that take 10 ms for a request."""

import time
from typing import Any

from mosec import Server, Worker


class Sleep(Worker):
    def forward(self, data: Any) -> Any:
        time.sleep(0.01)
        return data


if __name__ == "__main__":
    server = Server()
    server.append_worker(Sleep, num=4)
    server.run()
