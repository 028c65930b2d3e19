"""Uses the API of a console, as its page does."""

import contextlib
import json
import re
from collections.abc import Iterator
from http.client import HTTPConnection
from typing import Any

from .client import Response, fetch
from .waiting import TIMEOUT

LINK = re.compile(r"http://([^/\s]+)/#token=(\S+)\s")


class ConsoleApi:
    """`output` contains the link of the console."""

    def __init__(self, output: str) -> None:
        match = LINK.search(output)
        assert match, f"there is no link in {output!r}"
        self.link, self.address, self.token = match[0].strip(), match[1], match[2]
        self.headers = {"Authorization": f"Bearer {self.token}"}

    def send(self, path: str, body: object = None, method: str = "") -> Response:
        content = None if body is None else json.dumps(body).encode()
        return fetch(f"{self.address}/api/{path}", content, self.headers, method)

    def call(self, path: str, body: object = None, status: int = 200) -> Any:
        """Sends a POST, or a GET if there is no body. Returns the JSON of the response."""
        response = self.send(path, body)
        assert response.status == status, f"{path} returned {response.status}: {response.body[:2000]!r}"
        return json.loads(response.body)

    @contextlib.contextmanager
    def logs(self, query: str) -> Iterator[Iterator[Any]]:
        """Returns the lines of a stream. It ends if it has been idle for about `TIMEOUT`."""

        def lines() -> Iterator[Any]:
            idle_seconds = 0
            while idle_seconds < TIMEOUT and (line := response.readline()):
                if value := json.loads(line):
                    yield value
                else:
                    idle_seconds += 15

        with contextlib.closing(HTTPConnection(self.address, timeout=TIMEOUT)) as connection:
            connection.request("GET", f"/api/logs?{query}", headers=self.headers)
            response = connection.getresponse()
            assert response.status == 200, response.read()
            yield lines()
