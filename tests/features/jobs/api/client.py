"""Submits and follows jobs with one API key."""

import json
from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from kit import Response, fetch, wait_until

SERVICE = Path(__file__).with_name("service.py")


@dataclass
class Client:
    url: str
    key: str = ""

    def fetch(self, path: str, data: Any = None, headers: Mapping[str, str] = {}, method: str = "") -> Response:
        body = data if data is None or isinstance(data, bytes) else json.dumps(data, default=str).encode()
        key = {"authorization": f"Bearer {self.key}"} if self.key else {}
        return fetch(self.url + path, body, {**key, **headers}, method)

    def offer(self, data: Any, path: str = "/steered", headers: Mapping[str, str] = {}) -> Response:
        return self.fetch(path, data, {"prefer": "respond-async", **headers})

    def submit(self, data: Any, path: str = "/steered", headers: Mapping[str, str] = {}) -> str:
        """Returns the path of the job."""
        response = self.offer(data, path, headers)
        assert response.status == 202, response
        return response.headers["location"]

    def hold(self, gate: Path, **fields: Any) -> str:
        """Returns a job that has reached its worker, and keeps it until `gate` exists."""
        job = self.submit({"gate": gate, "log": gate.with_suffix(".log"), **fields})
        wait_until(gate.with_suffix(".log").exists, "the start of the job")
        return job

    def status(self, job: str) -> Any:
        return json.loads(self.fetch(job).body)

    def delete(self, job: str) -> Response:
        return self.fetch(job, method="DELETE")

    def result(self, job: str) -> Response:
        wait_until(lambda: self.status(job)["finished_at"], f"the end of {job}")
        return self.fetch(f"{job}/result")
