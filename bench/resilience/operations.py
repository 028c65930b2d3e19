"""The cluster of the soak, and the operations and faults that change it."""

import contextlib
import os
import signal
import time
from collections.abc import Callable
from functools import partial
from pathlib import Path
from random import Random

from checks import CORRECT, check_unary
from kit import Cluster
from pipelines import MODELS, manifest, soak_pipelines

# The first daemon of each kind is never killed, so that its leaks add up.
DAEMONS = {"member": 3, "agent": 3, "gateway": 2}
LIMIT = "--timeout=100s"


class Operations:
    """Each operation returns when it is complete, or raises `AssertionError`."""

    def __init__(self, cluster: Cluster, seed: int) -> None:
        self._cluster = cluster
        self._random = Random(seed)
        self._version = 0

    def start_cluster(self) -> None:
        self._cluster.run("mosectl", "secret", "keygen", "secrets.key")
        for kind, count in DAEMONS.items():
            for number in range(1, count + 1):
                self._start(kind, number)
        self._cluster.wait_until_ready()
        self._change_secret()
        for pipeline in soak_pipelines(0).values():
            self._cluster.deploy(pipeline, LIMIT)
        # A rollback needs an earlier revision.
        self._cluster.deploy(soak_pipelines(-1)["chain"], LIMIT)

    def choose(self) -> tuple[str, Callable[[], object]]:
        """Returns the name and the function of the next operation."""
        self._version += 1
        operations: dict[str, Callable[[], object]] = {
            "deploy": self._deploy,
            "deploy a broken revision": self._deploy_broken,
            "promote a canary": partial(self._canary, "promote", LIMIT),
            "abort a canary": partial(self._canary, "abort"),
            "roll back": partial(self._cluster.mosectl, "rollback", "chain", LIMIT),
            "scale": self._scale,
            "create and delete": self._create_and_delete,
            "drain": self._drain,
            "change a secret": self._change_secret,
            "kill worker": partial(self._signal_worker, lambda pid: os.kill(pid, signal.SIGKILL)),
            "pause worker": partial(self._signal_worker, partial(_pause, seconds=self._random.uniform(1, 5))),
            **{f"kill {kind}": partial(self._kill_daemon, kind) for kind in DAEMONS},
            **{f"pause {kind}": partial(self._pause_daemon, kind) for kind in DAEMONS},
        }
        return self._random.choice(list(operations.items()))

    def _deploy(self) -> None:
        self._cluster.deploy(self._random.choice(list(soak_pipelines(self._version).values())), LIMIT)

    def _deploy_broken(self) -> None:
        pipeline = soak_pipelines(self._version)[self._random.choice(["chain", "secret", *MODELS])]
        pipeline["stages"][-1]["worker"] = "workers:Broken"
        self._cluster.deploy(pipeline, LIMIT, status=1)

    def _canary(self, *decision: str) -> None:
        name = self._random.choice(["chain", "stream"])
        rollout = {"canary": {"weight": "50%"}, "min_healthy_time": "1s"}
        self._cluster.deploy(soak_pipelines(self._version)[name] | {"rollout": rollout}, LIMIT)
        time.sleep(1)  # The canary gets requests.
        self._cluster.mosectl("rollout", *decision, name)

    def _scale(self) -> None:
        name = self._random.choice(["chain", "stream"])
        self._cluster.mosectl("scale", name, f"stage-0={self._random.randint(1, 3)}", LIMIT)

    def _create_and_delete(self) -> None:
        # Each name is new, because daemons must also forget names.
        name = f"temporary-{self._version}"
        self._cluster.deploy(manifest(name), LIMIT)
        outcomes = {check_unary(url, name) for url in self._cluster.urls}
        self._cluster.mosectl("delete", name)
        assert outcomes == {CORRECT}, f"{name} responded with {outcomes}"

    def _drain(self) -> None:
        node = f"agent-{self._random.randint(1, DAEMONS['agent'])}"
        try:
            self._cluster.mosectl("node", "drain", node, LIMIT)
        finally:
            self._cluster.mosectl("node", "uncordon", node)

    def _change_secret(self) -> None:
        self._cluster.mosectl("secret", "set", "signature", "--rollout", LIMIT, input=f"secret {self._version}")

    def _signal_worker(self, send: Callable[[int], None]) -> None:
        # Unlike `choice`, this takes one random number whatever the number of workers is.
        share = self._random.random()
        pids = [replica.get("pid") for row in self._cluster.status()["pipelines"] for replica in row["replicas"]]
        # The status may still have the ID of a process that has exited.
        daemons = {daemon.pid for daemon in self._cluster.daemons.values()}
        workers = [pid for pid in pids if pid and _parent(pid) in daemons]
        assert workers, "the status has no running worker"
        with contextlib.suppress(ProcessLookupError):
            send(workers[int(share * len(workers))])

    def _kill_daemon(self, kind: str) -> None:
        number = self._random.randint(2, DAEMONS[kind])
        self._cluster.kill(f"{kind}-{number}")
        time.sleep(self._random.uniform(0, 5))
        self._start(kind, number)
        self._cluster.wait_until_ready()

    def _pause_daemon(self, kind: str) -> None:
        daemon = self._cluster.daemons[f"{kind}-{self._random.randint(1, DAEMONS[kind])}"]
        _pause(daemon.pid, self._random.uniform(1, 5))
        self._cluster.wait_until_ready()

    def _start(self, kind: str, number: int) -> None:
        if kind == "member":
            self._cluster.start_member(number, "--secrets-key=secrets.key")
        elif kind == "agent":
            gpus = ["--gpu=H100:80GiB"] if number < len(MODELS) else []
            self._cluster.start_agent(number, f"--data-dir={self._cluster.directory}/agent-{number}", *gpus)
        else:
            self._cluster.start_gateway(number)


def _pause(pid: int, seconds: float) -> None:
    os.kill(pid, signal.SIGSTOP)
    try:
        time.sleep(seconds)
    finally:
        os.kill(pid, signal.SIGCONT)


def _parent(pid: int) -> int | None:
    try:
        return int(Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[1])
    except (FileNotFoundError, ProcessLookupError):
        return None
