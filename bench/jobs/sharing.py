"""Measures how bulk work and clients share a model. The workers sleep, so that several cases can run at once.

Example: make bench-sharing SHARING_ARGS="gpu,busy large,cpu,occasional,cluster"
"""

import argparse
import contextlib
import json
import random
import shutil
import signal
import statistics
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any, NamedTuple

from kit import Cluster, Service, fetch

# Gateways need some batches to learn that the jobs are short.
WARM_UP_SECONDS = 3


class Case(NamedTuple):
    # The time of a full batch, and whether smaller ones are quicker.
    seconds: float = 0.1
    grows: bool = False
    job_factor: int = 1
    batch: int = 8
    replicas: int = 1
    is_later: bool = False
    clients: int = 0
    # Mean seconds between a response and the client's next request.
    pause: float = 0
    # The number of gateways that run jobs, of the two in a cluster. Clients use the second one. 0 is a script.
    runners: int = 0


TRAITS: dict[str, dict[str, Any]] = {
    "gpu": {},
    "cpu": {"grows": True},
    "instant": {"seconds": 0.002},
    "quick": {"seconds": 0.02},
    "large": {"seconds": 0.3},
    "slow": {"seconds": 2.1},
    "long-jobs": {"job_factor": 20},
    "unbatched": {"batch": 1},
    "later": {"is_later": True},
    "occasional": {"clients": 1, "pause": 0.3},
    "busy": {"clients": 1},
    "several": {"clients": 4, "pause": 0.05},
    "saturated": {"clients": 48},
    "crowded": {"clients": 128},
    "three": {"replicas": 3},
    "cluster": {"replicas": 3, "runners": 2},
    "one-runner": {"replicas": 3, "runners": 1},
    "one": {"replicas": 1},
}
CASES = [
    *(
        f"{model}{clients}{place}"
        for place in ("", ",cluster")
        for model in ("gpu", "cpu", "quick", "later")
        for clients in ("", ",occasional", ",busy", ",saturated")
    ),
    "gpu,busy,one-runner",
    "quick,unbatched,long-jobs,saturated",
]


@contextlib.contextmanager
def serve(cluster: Cluster, case: Case, log: Path) -> Iterator[str]:
    source = cluster.directory / "service"
    source.mkdir()
    script = Path(shutil.copy(Path(__file__).with_name("sleepers.py"), source))
    (source / "case.json").write_text(json.dumps(case._asdict() | {"log": str(log)}))
    if not case.runners:
        with Service(cluster.directory, script) as service:
            yield f"{service.url}/inference"
        return
    cluster.start_member()
    for number in (1, 2):
        cluster.start_agent(number)
        cluster.start_gateway(number, "--job-store=jobs.db", f"--run-jobs={json.dumps(number <= case.runners)}")
    cluster.wait_until_ready()
    cluster.mosectl("deploy", script)
    yield f"{cluster.urls[1]}/inference"


def run_client(url: str, pause: float, start: float, end: float) -> list[float]:
    """Returns the latencies of the answers after `start`."""
    latencies, pauses = [], random.Random(0)
    while (sent := time.monotonic()) < end:
        if fetch(url, b'"client"').status == 200 and start <= time.monotonic() < end:
            latencies.append(time.monotonic() - sent)
        time.sleep(pauses.uniform(0, 2 * pause))
    return latencies


def count_jobs(log: Path, start: float, end: float) -> float:
    """Returns the number of jobs that ran in a period. A batch at its edge counts in part."""
    batches = (map(float, line.split()) for line in log.read_text().splitlines())
    return sum(jobs * max(min(last, end) - max(first, start), 0) / (last - first) for first, last, jobs in batches)


def measure(name: str, case: Case, seconds: float) -> str:
    job_seconds = case.seconds * case.job_factor
    full_rate = case.replicas * case.batch / job_seconds
    with Cluster() as cluster, serve(cluster, case, log := cluster.directory / "batches") as url:
        (cluster.directory / "lines").write_text('"job"\n' * int(full_rate * (seconds + 3 * WARM_UP_SECONDS)))
        cluster.start_command("mosectl", "batch", url, "lines", "results")
        cluster.wait_until(log.exists, "the first batch")
        start = time.monotonic() + WARM_UP_SECONDS
        end = start + seconds
        with ThreadPoolExecutor(case.clients + 1) as threads:
            clients = [threads.submit(run_client, url, case.pause, start, end) for _ in range(case.clients)]
            time.sleep(WARM_UP_SECONDS + seconds + job_seconds)
        rate = count_jobs(log, start, end) / seconds
    millis = [1000 * latency for client in clients for latency in client.result()]
    latency = f"{statistics.mean(millis):.0f} | {statistics.quantiles(millis, n=10)[8]:.0f}" if millis[1:] else "- | -"
    return f"| {name} | {rate / full_rate:.1%} | {len(millis) / seconds:.1f} | {latency} |"


def parse_case(name: str) -> tuple[str, Case]:
    if unknown := set(name.split(",")) - TRAITS.keys():
        raise argparse.ArgumentTypeError(f"unknown trait {min(unknown)!r}: use {', '.join(TRAITS)}")
    return name, Case(**{key: value for trait in name.split(",") for key, value in TRAITS[trait].items()})


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("cases", nargs="*", type=parse_case, help=f"comma-separated traits: {', '.join(TRAITS)}")
    parser.add_argument("--seconds", type=float, default=20, help="length of each measurement")
    parser.add_argument("--parallel", type=int, default=2, help="number of cases that run at once")
    options = parser.parse_args()
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # stops the servers, too
    print("| Case | Bulk rate, of the model's maximum | Answers/s | Mean ms | p90 ms |\n|---|--:|--:|--:|--:|")
    with ThreadPoolExecutor(options.parallel) as threads:
        cases = options.cases or map(parse_case, CASES)
        for row in threads.map(lambda case: measure(case[0], case[1], options.seconds), cases):
            print(row, flush=True)


if __name__ == "__main__":
    main()
