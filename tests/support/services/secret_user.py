"""Workers that show their secrets by accident. Results contain them reversed, so that no response has them."""

import base64
import os
import sys
from pathlib import Path

from prometheus_client import Gauge

from mosec import ServerError, Worker, get_logger


class SecretUser(Worker):
    def __init__(self):
        self.token, self.path = os.environ["TOKEN"], Path(os.environ["KEY_FILE"])
        print("token:", self.token, base64.b64encode(f"ci:{self.token}".encode()), self.token.encode().hex())
        print("file:", self.path.read_text(), self.path.read_bytes(), file=sys.stderr)
        get_logger().warning("log: %r", self.path.read_text())
        Gauge("login", "A label with a secret.", ["token"]).labels(self.token).set(1)

    def forward(self, data):
        if data.get("fail"):
            raise ServerError(f"the hub rejects {self.token}")
        return data | {"token": self.token[::-1], "file": self.path.read_text()[::-1], "path": str(self.path)}


class FailingStart(Worker):
    def __init__(self):
        raise RuntimeError(f"cannot log in with {os.environ['TOKEN']}")

    def forward(self, data):
        return data
