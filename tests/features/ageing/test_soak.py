"""Uses all features of a cluster while processes are killed, and checks that no daemon grows.

`MOSEC_SOAK_SECONDS` sets the duration after the warm-up. The first member, agent and gateway keep running, so that
their leaks add up.
"""

import collections
import contextlib
import itertools
import json
import os
import shutil
import signal
import sys
import time
import uuid
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from http.client import HTTPException
from pathlib import Path
from typing import NamedTuple

import pytest
from daemon_usage import Usage, growing, measure, quarters
from kit import Cluster, Load, call, fetch, fetch_text, wait_until

SECONDS = int(os.environ.get("MOSEC_SOAK_SECONDS", "3600"))
# The warm-up fills the buffers that have a limit, so that any later growth is a leak. The log of a member is largest
# just before its second snapshot.
WARM_UP_ENTRIES = 4200
# Quick commands write the first of these entries. The others replace the 1,024 changes that a member keeps.
QUICK_ENTRIES = 3000
# A link keeps some state for each of up to 4,096 tunnels.
WARM_UP_STREAMS = 4200
MIN_ROUNDS = 12
# Share of the requests of each feature that must succeed. A kill ends the streams and sessions of its process.
MIN_SUCCESS = 0.95
# Single replicas have fixed nodes, because the resources of an agent depend on its replicas.
STEADY, KILLED = ({"node_selector": {"node": name}} for name in ("agent-1", "agent-2"))
PIPELINES = {
    "workers": {
        "stages": [
            {"name": "batch", "worker": "workers:Echo", "replicas": 2, "max_batch_size": 8},
            {"name": "caller", "worker": "workers:Caller", "calls": {"callee": "callee"}, **KILLED},
            {"name": "callee", "worker": "workers:Echo", "max_requests": 500, **STEADY},
            {"name": "count", "worker": "workers:Count", **STEADY},
        ],
        "routes": [
            {"path": "/batch", "stages": ["batch"], "jobs": {"keep": "1m"}},
            {"path": "/call", "stages": ["batch", "caller"]},
            {"path": "/count", "stages": ["count"]},
        ],
    },
    "engine": {
        "drain_timeout": "5s",
        "stages": [
            {
                "name": "app",
                "engine": f"{sys.executable} engine.py {{port}}",
                "replicas": 2,
                "sessions": "header:mcp-session-id",
            }
        ],
        "routes": [{"path": "/app"}],
    },
    "rare": {
        "keys": "required",
        "idle_timeout": "2s",
        "stages": [{"name": "echo", "worker": "workers:Echo", **STEADY}],
        "routes": [{"path": "/rare"}],
    },
}
# The steps that can end a request: it is in the process that is killed.
FATAL_STEPS = {"kill replica", "kill agent-2", "kill gateway-2"}


class Failure(NamedTuple):
    feature: str
    #: The steps during which the request ran.
    steps: list[str]
    error: str


class Soak(Cluster):
    def set_up(self) -> None:
        self.project = shutil.copytree(Path(__file__).with_name("service"), self.directory / "project")
        self.results: dict[str, collections.Counter[str]] = collections.defaultdict(collections.Counter)
        self.history = ["start"]
        self.failures: list[Failure] = []
        for name in ("member-1", "member-2", "member-3", "agent-1", "agent-2", "gateway-1", "gateway-2"):
            self.start_again(name)
        self.wait_until_ready()
        for name, settings in PIPELINES.items():
            self.update(name, settings)
        self.key = self.mosectl("key", "create", "--name=steady", "--rate=100/s")

    def start_again(self, name: str) -> None:
        kind, number = name.split("-")
        flags = [f"--data-dir={name}", *(["--job-store=gateway-1/jobs.db"] if kind == "gateway" else [])]
        (self.directory / name).mkdir(mode=0o700, exist_ok=True)
        getattr(self, f"start_{kind}")(int(number), *flags)

    def update(self, name: str, settings: dict) -> None:
        """Deploys a pipeline with new code."""
        (self.project / "version").write_text(uuid.uuid4().hex)
        stages = [stage | {"timeout": "30s"} for stage in settings["stages"]]
        self.deploy(settings | {"pipeline": name, "source": self.project, "timeout": "60s", "stages": stages})

    def kill_and_start(self, name: str) -> None:
        self.kill(name)
        self.start_again(name)
        self.wait_until_ready()

    def replicas(self) -> list[dict]:
        return [replica for revision in self.status()["pipelines"] for replica in revision["replicas"]]

    def kill_replica(self, number: int) -> None:
        pids = [replica["pid"] for replica in self.replicas() if replica["pid"]]
        with contextlib.suppress(ProcessLookupError):
            os.kill(pids[number % len(pids)], signal.SIGKILL)

    def use_temporary_names(self, number: int) -> None:
        """Creates, uses and deletes a pipeline and a key, whose names must leave no metrics."""
        name = f"temporary-{number}"
        self.update(name, PIPELINES["rare"] | {"routes": [{"path": f"/{name}"}]})
        headers = {"authorization": f"Bearer {self.mosectl('key', 'create', f'--name={name}')}"}
        self.wait_until(lambda: fetch(f"{self.url}/{name}", b"1", headers).status == 200, "the key works")
        self.mosectl("key", "delete", name)
        self.mosectl("delete", name)

    def steps(self, number: int) -> dict[str, Callable[[], object]]:
        """Returns the operations of one round by their names."""
        updated = list(PIPELINES)[number % len(PIPELINES)]
        killed = ["agent-2", "gateway-2", "member-2", "member-3"][number % 4]
        return {
            "kill replica": lambda: self.kill_replica(number),
            "update": lambda: self.update(updated, PIPELINES[updated]),
            "rollback": lambda: self.mosectl("rollback", updated),
            f"kill {killed}": lambda: self.kill_and_start(killed),
            "scale up": lambda: self.mosectl("scale", "workers", "batch=3"),
            "temporary names": lambda: self.use_temporary_names(number),
            "scale down": lambda: self.mosectl("scale", "workers", "batch=2"),
            "start from zero": lambda: self.wait_until(self.use_key, "a response", ignore=(AssertionError,)),
        }

    def fill_links(self) -> None:
        """Uses all buffers of the links that last, because a page counts as memory only after its first use."""
        data = "x" * 500_000
        with ThreadPoolExecutor(16) as threads:
            list(threads.map(lambda _: fetch_text(f"{self.url}/count", b"1"), range(WARM_UP_STREAMS)))
            assert all(threads.map(lambda _: call(f"{self.url}/call", data) == data, range(200)))

    def fill_log(self) -> None:
        def replace_key(number: int) -> None:
            self.mosectl("key", "create", f"--name=quick-{number}")
            self.mosectl("key", "delete", f"quick-{number}")

        with ThreadPoolExecutor(4) as threads:
            list(threads.map(replace_key, range(QUICK_ENTRIES // 2)))

    def run_round(self, number: int, pause: Callable[[], object] = lambda: None) -> None:
        for name, step in self.steps(number).items():
            self.history.append(name)
            step()
            pause()

    def use_key(self) -> bool:
        return fetch_text(f"{self.url}/rare", b"1", {"x-api-key": self.key}) == "1"

    def client(self, send: Callable[[str], bool]) -> Callable[[], bool]:
        """Returns a client for `Load` that counts failures, and accepts no wrong response."""
        urls = itertools.cycle(self.urls)

        def run() -> bool:
            first = len(self.history) - 1
            try:
                is_right, result = send(next(urls)), "succeeded"
            except (AssertionError, HTTPException, OSError) as error:
                is_right, result = True, "failed"
                self.failures.append(Failure(send.__name__, self.history[first:], repr(error)))
            self.results[send.__name__][result] += 1
            return is_right

        return run

    def measure(self, name: str) -> Usage:
        admin = self.admin_addresses.get(name) or self.addresses[name]
        pid, data = self.daemons[name].pid, self.directory / name
        return self.wait_until(lambda: measure(pid, admin, data), f"the metrics of {name}", ignore=(OSError,))


def batches(url: str) -> bool:
    data = uuid.uuid4().hex * 1000
    return call(f"{url}/batch", data) == data


def calls(url: str) -> bool:
    data = uuid.uuid4().hex
    return call(f"{url}/call", data) == data


def streams(url: str) -> bool:
    parts = fetch_text(f"{url}/count", b"10").replace("data:", "").split()
    assert len(parts) == 10 and parts[-1] == "9"
    return parts == [str(number) for number in range(10)]


def sessions(url: str) -> bool:
    begun = fetch(f"{url}/app", b"")
    assert begun.status == 200
    assert (
        fetch(f"{url}/app", headers={"mcp-session-id": begun.headers["mcp-session-id"]}, method="DELETE").status == 200
    )
    return True


def jobs(url: str) -> bool:
    data = uuid.uuid4().hex
    accepted = fetch(f"{url}/batch", json.dumps(data).encode(), {"prefer": "respond-async"})
    assert accepted.status == 202
    result = f"{url}/mosec/jobs/{json.loads(accepted.body)['id']}/result"
    wait_until(lambda: fetch(result).status != 409, "the end of a job", pause=0.1)
    return json.loads(fetch_text(result)) == data


def refusals(url: str) -> bool:
    """Sends an unknown path and an unknown key, which must not become labels of metrics."""
    name = uuid.uuid4().hex
    statuses = fetch(f"{url}/{name}", b"1").status, fetch(f"{url}/rare", b"1", {"x-api-key": name}).status
    return statuses[0] != 200 and statuses[1] != 200


@pytest.mark.long
def test_no_daemon_grows():
    # With huge pages, the memory of a daemon changes in large steps.
    with Soak(members=3, env={"MIMALLOC_ALLOW_THP": 0}) as cluster:
        cluster.set_up()
        samples: dict[str, list[Usage]] = collections.defaultdict(list)
        clients = map(cluster.client, [batches, calls, streams, sessions, jobs, refusals])
        cluster.fill_links()
        cluster.fill_log()
        with Load(*clients, pause=0.2) as load:
            numbers = itertools.count()
            while cluster.status()["version"] < WARM_UP_ENTRIES:
                cluster.run_round(next(numbers))
            rounds, end = 0, time.monotonic() + SECONDS
            while time.monotonic() < end or rounds < MIN_ROUNDS:
                cluster.run_round(next(numbers), lambda: load.wait_for_responses(5))
                for name in cluster.daemons:
                    samples[name].append(cluster.measure(name))
                rounds += 1
    print(f"\n{rounds} rounds with two kills each. Medians of the four quarters of the run:\n")
    print("| daemon |", " | ".join(Usage._fields), "|")
    grown = {}
    for name in sorted(samples):
        medians = quarters(samples[name])
        print(f"| {name} |", " | ".join(", ".join(f"{v:.4g}" for v in row) for row in zip(*medians, strict=True)), "|")
        grown[name] = growing(medians[1], medians[3])
    for feature, counts in cluster.results.items():
        print(f"{feature}: {counts['succeeded']} succeeded, {counts['failed']} failed")
    print(*cluster.failures, sep="\n")
    assert not any(grown.values()), grown
    assert all(counts["succeeded"] >= MIN_SUCCESS * counts.total() for counts in cluster.results.values())
    assert [failure for failure in cluster.failures if FATAL_STEPS.isdisjoint(failure.steps)] == []
