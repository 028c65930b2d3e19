"""A script without `if __name__ == "__main__":`. Worker processes therefore run all of it, too."""

import multiprocessing
from typing import Any

from mosec import Server, Worker


class ProcessReporter(Worker):
    """Returns whether it runs in the main process."""

    def forward(self, data: Any) -> dict[str, Any]:
        return {"data": data, "main": multiprocessing.current_process().name == "MainProcess"}


server = Server()
server.append_worker(ProcessReporter, num=2)
server.run()
