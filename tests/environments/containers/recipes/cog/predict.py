"""A Cog model with a slow setup. Its result names the version of the image and the container."""

import os
import socket
import time

from cog import BaseRunner


class Runner(BaseRunner):
    def setup(self) -> None:
        time.sleep(3)

    def run(self, text: str) -> list[str]:
        time.sleep(0.01)
        return [text.upper(), os.environ["VERSION"], socket.gethostname()]
