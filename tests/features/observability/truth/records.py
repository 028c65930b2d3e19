"""The measurements of clients, workers and the operating system. Times are seconds since 1970."""

import json
from dataclasses import dataclass, field
from typing import Any


@dataclass(frozen=True)
class Exchange:
    """A request, as its client saw it."""

    # The name of the client. It is that of a pipeline if the pipeline should count the request.
    client: str
    body: dict[str, Any]
    start: float
    # When the first line of the response's body arrived.
    first_part: float
    end: float
    status: int
    response: bytes


@dataclass(frozen=True)
class Work:
    """A call of `forward`, as its worker saw it."""

    # PIPELINE/STAGE, or `call` for a call as its caller saw it.
    stage: str
    pid: int
    start: float
    end: float
    ids: list[int]


@dataclass(frozen=True)
class Usage:
    """The resources of a process at one time."""

    at: float
    started: float
    cpu_seconds: float
    resident_bytes: int
    private_bytes: int
    open_files: int
    # The name of the daemon, or of the agent of a worker.
    host: str
    is_worker: bool


@dataclass
class Records:
    # The period in which the panels are checked.
    start: float = 0
    end: float = 0
    exchanges: list[Exchange] = field(default_factory=list)
    work: list[Work] = field(default_factory=list)
    # The time and the body of each webhook.
    webhooks: list[tuple[float, dict[str, Any]]] = field(default_factory=list)
    # Samples of the period, by process ID.
    usage: dict[int, list[Usage]] = field(default_factory=dict)
    # The end of the certificate of each daemon.
    expiries: dict[str, float] = field(default_factory=dict)
    revisions: dict[str, int] = field(default_factory=dict)
    disk_used: float = 0
    # Samples of the size of the files with the member's log.
    store_bytes: list[int] = field(default_factory=list)
    # The number of clients of the first gateway, each of which keeps one connection.
    connections: int = 0
    version: str = ""

    def jobs(self, client: str) -> dict[str, Exchange]:
        """Returns the submissions that were accepted, by the ID of their job. A stalled store refuses some."""
        return {json.loads(it.response)["id"]: it for it in self.exchanges if (it.client, it.status) == (client, 202)}
