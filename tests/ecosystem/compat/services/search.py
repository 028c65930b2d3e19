"""Adds a directory to the search path of the main process, and imports a worker from it."""

import sys
from pathlib import Path

from mosec import Server

if __name__ == "__main__":
    sys.path.append(str(Path(__file__).parent / "elsewhere"))
    from beside import Beside

    server = Server()
    server.append_worker(Beside)
    server.run()
