"""Compares the batches of workers if one gateway, or several gateways, receive the same load.

Several gateways should not lead to smaller batches, because a model needs about the same time for each of them.
The steady load keeps all workers busy. The burst reaches idle workers, and fits into one batch.
"""

import argparse
import shlex
import socket
import statistics
import sys
import time
import urllib.request
from concurrent.futures import ThreadPoolExecutor
from typing import NamedTuple

from cluster import AGENT_ADDRESS, running
from figures import spread, table
from run import ROOT, RunningServer, Workload, metric, post, run_wrk, small_object

sys.path.append(str(ROOT / "tests/support"))
import kit  # noqa: E402

WORKLOAD = Workload("bench/services/workers.py", (), small_object)
# Number of workers of this service.
WORKERS = 4
# `max_batch_size` of services/burst.py.
BURST_CLIENTS = 16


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
    parser.add_argument("--bursts", type=int, default=10)
    parser.add_argument("--only", choices=["burst", "steady"])
    options = parser.parse_args()
    if options.only != "steady":
        rows = ([count, *measure_bursts(count, options.bursts)] for count in sorted({1, 2, options.gateways}))
        print(table(["Gateways", "Requests per batch", "Burst, ms", "Lone request, ms"], rows))
    if options.only != "burst":
        compare_steady_load(options)
    return 0


def measure_bursts(gateways: int, bursts: int) -> tuple[str, str, str]:
    """Returns the mean size of the batches, and the milliseconds of a burst and of a lone request."""
    with socket.create_server(("127.0.0.1", 0)) as probe:
        port = probe.getsockname()[1]
    with running(port, gateways) as cluster, ThreadPoolExecutor(BURST_CLIENTS) as pool:
        cluster.deploy(ROOT / "bench/services/burst.py", cwd=None)

        def ask(client: int) -> int:
            return int(post(f"http://127.0.0.{client % gateways + 1}:{port}/inference", b"1"))

        def send(clients: int) -> tuple[list[int], float]:
            start = time.perf_counter()
            return list(pool.map(ask, range(clients))), (time.perf_counter() - start) * 1000

        kit.wait_until(lambda: send(BURST_CLIENTS), "responses of all gateways", ignore=(OSError,))
        results = [(*send(BURST_CLIENTS), send(1)[1]) for _ in range(bursts)]
    sizes, burst, lone = zip(*results, strict=True)
    # Each request reports the size of its batch, so the harmonic mean is the mean over batches.
    return spread(map(statistics.harmonic_mean, sizes), ".1f"), spread(burst), spread(lone)


def compare_steady_load(options: argparse.Namespace) -> None:
    rounds: dict[int, list[Result]] = {1: [], options.gateways: []}
    for _ in range(options.rounds):
        for gateways, results in rounds.items():
            results.append(measure(gateways, options.connections, options.seconds))
            print(f"{gateways} gateways: {results[-1]}", file=sys.stderr)
    rows = ([count, *map(spread, zip(*results, strict=True), [".1f", ".0%"])] for count, results in rounds.items())
    print(table(["Gateways", "Requests per batch", "Workers busy"], rows))


def measure(gateways: int, connections: int, seconds: float) -> Result:
    script = ROOT / "bench/support/cluster.py"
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
