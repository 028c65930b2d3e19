"""Runs `python server.py`."""

import json
import sys
import threading
import time
from collections.abc import Mapping
from concurrent.futures import ThreadPoolExecutor
from http.client import HTTPConnection, HTTPResponse
from pathlib import Path
from typing import Any

from .client import Response, fetch
from .process import Process, environment
from .waiting import TIMEOUT


class Program(Process):
    """A script in its own process group. `script` is a file, or the text for `server.py` in the directory."""

    def __init__(
        self,
        directory: Path,
        script: Path | str,
        *flags: object,
        env: Mapping[str, object] = {},
        python: object = sys.executable,
    ) -> None:
        if isinstance(script, str):
            (directory / "server.py").write_text(script)
            script = directory / "server.py"
        env = {"XDG_STATE_HOME": directory / "state", **env}  # for the store of jobs
        super().__init__([python, script, *flags], directory / "output", env=environment(env), start_new_session=True)

    def wait_for_port(self, run: int = 1) -> int:
        """Waits until the server has started this number of times, and returns its port."""
        return int(self.wait_for_log("http service is running", run)[-1]["addr"].rpartition(":")[2])


class Service(Program):
    """A standalone server that is ready on a free port. By default, requests time out after `TIMEOUT`."""

    def __init__(self, directory: Path, script: Path | str, *flags: object, **options: Any) -> None:
        start = time.monotonic()
        defaults = ("--address", "127.0.0.1", "--port", 0, "--timeout", TIMEOUT * 1000)
        super().__init__(directory, script, *defaults, *flags, **options)
        try:
            self.port = self.wait_for_port()
        except BaseException:
            self.kill()
            raise
        self.start_seconds = time.monotonic() - start
        self.url = f"http://127.0.0.1:{self.port}"

    def get(self, path: str) -> Response:
        return fetch(self.url + path)

    def post(self, path: str, body: bytes) -> Response:
        return fetch(self.url + path, body)

    def post_json(self, path: str, data: Any, headers: Mapping[str, str] | None = None) -> HTTPResponse:
        """Posts JSON, and returns the response when its head has arrived."""
        connection = HTTPConnection("127.0.0.1", self.port, timeout=TIMEOUT)
        connection.request("POST", path, json.dumps(data, default=str), headers or {})
        return connection.getresponse()

    def post_all(self, path: str, bodies: list[bytes]) -> list[Response]:
        """Sends all requests at the same time, each on its own connection."""
        barrier = threading.Barrier(len(bodies))

        def send(body: bytes) -> Response:
            barrier.wait(TIMEOUT)
            return self.post(path, body)

        with ThreadPoolExecutor(len(bodies)) as threads:
            return list(threads.map(send, bodies))
