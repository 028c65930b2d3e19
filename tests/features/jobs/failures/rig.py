"""A cluster with a job store, and jobs that run until the test lets them end."""

import contextlib
import json
import os
import signal
import sqlite3
import tempfile
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any

import pytest
from kit import TIMEOUT, Cluster, Response, call, fetch, fetch_text

SOURCE = Path(__file__).parent / "service"
AS_JOB = {"prefer": "respond-async"}
# For tests that need both stores in the short form, too.
both_stores = pytest.mark.parametrize("job_store", ["sqlite", "postgres"], indirect=True)
# For faults outside of the store. test_random_faults.py always injects them with both stores.
sqlite_is_long = pytest.mark.parametrize(
    "job_store", [pytest.param("sqlite", marks=pytest.mark.long), "postgres"], indirect=True
)


class Rig(Cluster):
    def __init__(self, store: str, members: int = 1) -> None:
        super().__init__(members, env={"MOSEC_JOB_STORE": store, "MOSEC_JOB_DRAIN": "1s"})
        self.store = store
        self.is_sqlite = "://" not in store

    def __exit__(self, *error: Any) -> None:
        for runs in self.directory.glob("gate-*/runs"):
            runs.unlink()
        super().__exit__(*error)

    def serve(self, *flags: object, stage: Mapping[str, Any] = {}, **options: Any) -> None:
        """Starts one daemon of each kind, and deploys the pipeline. `flags` and `options` are for the gateway."""
        self.start_member()
        self.start_agent()
        self.add_gateway(1, *flags, **options)
        self.update(stage)
        self.daemons["gateway-1"].wait_for_log("job store is open")

    def add_gateway(self, number: int, *flags: object, **options: Any) -> None:
        """Starts a gateway, which gets the following requests."""
        self.start_gateway(number, *flags, **options)
        self.urls.insert(0, f"http://{self.addresses[f'gateway-{number}']}")
        self.wait_until_ready()

    def update(self, stage: Mapping[str, Any] = {}, path: str = "/p", **settings: Any) -> None:
        stages = [{"name": "s", "worker": "attempts:Held", **stage}]
        routes = [{"path": path, "jobs": True}]
        self.deploy({"pipeline": "p", "source": SOURCE, "timeout": "1m", "stages": stages, "routes": routes} | settings)

    def post(self, data: Any, headers: Mapping[str, str] = {}) -> Response:
        return fetch(f"{self.url}/p", json.dumps(data).encode(), {**AS_JOB, **headers})

    def assert_serves_requests(self) -> None:
        assert call(f"{self.url}/p", {"a": 1}) == {"a": 1}
        assert fetch(f"{self.url}/healthz").status == 200

    @contextlib.contextmanager
    def locked(self) -> Iterator[None]:
        """Keeps all gateways from writing to a SQLite file."""
        with contextlib.closing(sqlite3.connect(self.store, timeout=TIMEOUT)) as connection:
            connection.execute("BEGIN IMMEDIATE")
            yield


class Job:
    """An accepted job."""

    def __init__(self, rig: Rig, data: Any, headers: Mapping[str, str] = {}) -> None:
        accepted = rig.post(data, headers)
        assert accepted.status == 202, accepted
        self.rig, self.path, self.headers = rig, accepted.headers["location"], headers

    def state(self) -> tuple[str, int]:
        job = json.loads(fetch_text(self.rig.url + self.path, headers=self.headers))
        return job["status"], job["attempt"]

    def response(self) -> Response:
        def final() -> Response | None:
            response = fetch(f"{self.rig.url}{self.path}/result", headers=self.headers)
            is_outage = response.status == 503 and "mosec-job-status" not in response.headers
            return None if response.status == 409 or is_outage else response

        return self.rig.wait_until(final, "the end of the job")

    def result(self) -> Any:
        response = self.response()
        assert response.status == 200, response
        return json.loads(response.body)


class HeldJob(Job):
    """A job that has started."""

    def __init__(self, rig: Rig, headers: Mapping[str, str] = {}, **data: Any) -> None:
        self.gate = Path(tempfile.mkdtemp(prefix="gate-", dir=rig.directory))
        (self.gate / "runs").touch()
        super().__init__(rig, {"gate": str(self.gate), **data}, headers)
        self.worker(run=1)

    def runs(self) -> list[int]:
        return [int(pid) for pid in (self.gate / "runs").read_text().split()]

    def worker(self, run: int) -> int:
        """Waits for a run, and returns its process."""
        return self.rig.wait_until(lambda: self.runs()[run - 1 :], f"run {run}")[0]

    def wait_until_running(self, attempt: int = 1) -> None:
        self.rig.wait_until(lambda: self.state() == ("running", attempt), "the start in the store")

    def release(self) -> None:
        (self.gate / "open").touch()
        self.rig.wait_until((self.gate / "ended").exists, "the end of `forward`")

    def finish(self) -> tuple[int, int]:
        """Returns the run that gave the result, and the attempts that the store has counted."""
        self.release()
        return self.result()["run"], self.state()[1]


@contextlib.contextmanager
def paused(pid: int) -> Iterator[None]:
    os.kill(pid, signal.SIGSTOP)
    try:
        yield
    finally:
        with contextlib.suppress(ProcessLookupError):
            os.kill(pid, signal.SIGCONT)
