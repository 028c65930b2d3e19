"""Compares the batches of workers if one gateway, or several gateways, receive the same load.

Several gateways should not lead to smaller batches, because a model needs about the same time for each of them.
"""

import argparse
import shlex
import statistics
import sys
import urllib.request
from pathlib import Path
from typing import NamedTuple

from cluster import AGENT_ADDRESS
from run import RunningServer, Workload, metric, run_wrk, small_object

WORKLOAD = Workload("bench/services/workers.py", (), small_object)
# Number of workers of this service.
WORKERS = 4


class Result(NamedTuple):
    # Mean number of requests.
    batch_size: float
    # Share of the time in which the workers processed batches.
    busy: float


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--gateways", type=int, default=8)
    parser.add_argument("--connections", type=int, default=256, help="connections to all gateways together")
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--seconds", type=float, default=5.0)
    options = parser.parse_args()
    rounds: dict[int, list[Result]] = {1: [], options.gateways: []}
    for _ in range(options.rounds):
        for gateways, results in rounds.items():
            results.append(measure(gateways, options.connections, options.seconds))
            print(f"{gateways} gateways: {results[-1]}", file=sys.stderr)
    sizes = {gateways: statistics.median(size for size, _ in results) for gateways, results in rounds.items()}
    print("| gateways | requests per batch | workers busy |\n|--:|--:|--:|")
    for gateways, results in rounds.items():
        busy = statistics.median(busy for _, busy in results)
        print(f"| {gateways} | {sizes[gateways]:.1f} ({sizes[gateways] / sizes[1]:.2f}x) | {busy:.0%} |")
    return 0


def measure(gateways: int, connections: int, seconds: float) -> Result:
    script = Path(__file__).with_name("cluster.py")
    command = shlex.join([sys.executable, str(script), "{script}", "--port", "{port}", "--gateways", str(gateways)])
    with RunningServer(command, WORKLOAD) as server:
        server.wait_until_ready()
        server.check_responses()
        run_wrk(server, connections, 2, gateways)  # until all gateways have connected to the agent
        before = agent_metrics(server.port)
        result = run_wrk(server, connections, seconds, gateways)
        after = agent_metrics(server.port)
    if failed := result["bad_status"] + result["broken"]:
        print(f"{failed} requests failed", file=sys.stderr)
    requests, batches, busy_seconds = (end - start for start, end in zip(before, after, strict=True))
    return Result(requests / batches, busy_seconds / (WORKERS * result["micros"] / 1e6))


def agent_metrics(port: int) -> list[float]:
    """Returns how many requests and batches the workers have received, and how many seconds they took."""
    with urllib.request.urlopen(f"http://{AGENT_ADDRESS}:{port}/metrics", timeout=10) as response:
        text = response.read().decode()
    names = ["mosec_service_batch_size_sum", "mosec_service_batch_size_count", "mosec_agent_worker_seconds_sum"]
    return [metric(text, name) for name in names]


if __name__ == "__main__":
    sys.exit(main())
