"""Compares the latency that `kill -9` of an agent adds to unary requests, for several builds in turns.

Exits with 1 if a request fails.
"""

import argparse
import contextlib
import statistics
import sys
import time
from collections import Counter, defaultdict
from functools import partial
from pathlib import Path
from typing import NamedTuple

from checks import CORRECT, check_unary
from kit import Cluster, Load, is_running, read_metric
from pipelines import manifest

# Number of stages by pipeline. Each stage has one replica on each of the two agents.
PIPELINES = {"one": 1, "two": 2}
# Clients of each pipeline. They keep both replicas busy, so that a kill hits requests.
CLIENTS = 4
# Seconds of load before and after a kill. Requests that are open at the end still count.
BEFORE, AFTER = 1.0, 2.5


class Request(NamedTuple):
    start: float
    end: float
    outcome: str


class Kill(NamedTuple):
    #: Median latency before the kill, in seconds.
    usual: float
    #: Further latency of the slowest request after it.
    added: float
    outcomes: Counter[str]


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("environments", type=Path, nargs="+", help="virtual environments with the wheels to compare")
    parser.add_argument("--seconds", type=float, default=85, help="time after which no further round begins")
    options = parser.parse_args()
    end = time.monotonic() + options.seconds
    kills: dict[tuple[int, Path], list[Kill]] = defaultdict(list)
    with contextlib.ExitStack() as stack:
        builds = [
            (path, stack.enter_context(Cluster(programs=path.resolve() / "bin"))) for path in options.environments
        ]
        for _, cluster in builds:
            cluster.start(agents=2)
            for name, stages in PIPELINES.items():
                cluster.deploy(manifest(name, stages=stages, replicas=2, spread={"by": "node", "max": 1}))
        while not kills or time.monotonic() < end:
            for path, cluster in builds:
                for name, kill in measure(cluster).items():
                    print(f"{path}, {name}: +{kill.added:.3f} s, {dict(kill.outcomes)}", file=sys.stderr)
                    kills[PIPELINES[name], path].append(kill)
                restart_agent(cluster)
            builds.reverse()
    print("| Stages | Environment | Kills | Usual ms | Added ms: median | Range | Requests | Failed |")
    print("|--:|---|--:|--:|--:|--:|--:|--:|")
    for (stages, path), results in sorted(kills.items()):
        print(f"| {stages} | {path} | {summarize(results)} |")
    return int(any(set(kill.outcomes) != {CORRECT} for results in kills.values() for kill in results))


def measure(cluster: Cluster) -> dict[str, Kill]:
    """Kills an agent under load, and returns the effect on each pipeline."""
    requests: dict[str, list[Request]] = {name: [] for name in PIPELINES}

    def send(name: str) -> None:
        start = time.monotonic()
        outcome = check_unary(cluster.url, name, PIPELINES[name])
        requests[name].append(Request(start, time.monotonic(), outcome))

    with Load(*[partial(send, name) for name in PIPELINES] * CLIENTS, pause=0) as load:
        load.wait_for_responses(3)
        time.sleep(BEFORE)
        killed_at = time.monotonic()
        cluster.kill("agent-2")
        time.sleep(AFTER)
    return {name: evaluate(sent, killed_at) for name, sent in requests.items()}


def evaluate(requests: list[Request], killed_at: float) -> Kill:
    usual = statistics.median(end - start for start, end, _ in requests if end < killed_at)
    slowest = max(end - start for start, end, _ in requests if end >= killed_at)
    return Kill(usual, slowest - usual, Counter(request.outcome for request in requests))


def restart_agent(cluster: Cluster) -> None:
    """Returns when the workers of the new agent are ready and the gateway uses it."""
    cluster.start_agent(2)
    cluster.wait_until_ready()

    def are_ready() -> bool:
        # For a moment, the status still shows the workers of the killed agent as ready.
        replicas = [replica for row in cluster.status()["pipelines"] for replica in row["replicas"]]
        return all(replica["state"] == "ready" and is_running(replica["pid"]) for replica in replicas)

    cluster.wait_until(are_ready, "ready workers", pause=0.2)
    with Load(*[partial(check_unary, cluster.url, "one")] * CLIENTS, pause=0) as load:
        batches = partial(read_metric, cluster.agent_url(2), "mosec_agent_worker_seconds_count", required=False)
        load.wait_until(batches, "requests at the new agent")


def summarize(kills: list[Kill]) -> str:
    added = [1000 * kill.added for kill in kills]
    total = sum(kill.outcomes.total() for kill in kills)
    cells = [
        len(kills),
        f"{1000 * statistics.median(kill.usual for kill in kills):.0f}",
        f"{statistics.median(added):.0f}",
        f"{min(added):.0f} to {max(added):.0f}",
        f"{total:,}",
        total - sum(kill.outcomes[CORRECT] for kill in kills),
    ]
    return " | ".join(map(str, cells))


if __name__ == "__main__":
    sys.exit(main())
