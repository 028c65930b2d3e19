"""Measures the growth of a gateway, and the latency of small requests to another route, while videos go in and out."""

import argparse
import contextlib
import filecmp
import json
import statistics
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from http.client import HTTPConnection
from pathlib import Path

from jobs.api.client import Client
from jobs.large import rig
from kit import Cluster

MAX_GROWTH_MIB = 200
MAX_RATIO = 3


def measure_latency(cluster: Cluster, is_done: Callable[[], bool]) -> tuple[float, float]:
    """Sends a small request every 5 ms, and returns the median and the p99 in milliseconds."""
    times: list[float] = []
    with contextlib.closing(HTTPConnection(cluster.addresses["gateway-1"])) as connection:
        while len(times) < 2 or not is_done():
            start = time.perf_counter()
            connection.request("POST", "/batching", b"small")
            assert connection.getresponse().read() == b"small"
            times.append((time.perf_counter() - start) * 1000)
            time.sleep(0.005)
    return statistics.median(times), statistics.quantiles(times, n=100, method="inclusive")[98]


def send(cluster: Cluster, result: Path, as_job: bool) -> None:
    curl = ["curl", "--silent", "--show-error", "--fail", "--noproxy", "*"]
    request = ["-X", "POST", "-T", "video", f"{cluster.url}/raw"]
    if as_job:
        job = "/mosec/jobs/" + json.loads(cluster.run(*curl, *request, "-H", "prefer: respond-async").stdout)["id"]
        while not Client(cluster.url).status(job)["finished_at"]:
            time.sleep(0.5)
        request = [f"{cluster.url}{job}/result"]
    cluster.run(*curl, *request, "-o", result)


def measure(venv: Path, size: int, count: int, as_job: bool) -> bool:
    """Prints a row, and returns whether it meets the goals."""
    with Cluster(programs=venv.resolve() / "bin") as cluster, ThreadPoolExecutor(count) as pool:
        cluster.start(gateways=0)
        cluster.start_gateway(1, "--job-store=jobs.db")
        cluster.wait_until_ready()
        cluster.deploy(rig.manifest("raw", "batching"))
        (video := cluster.directory / "video").write_bytes(rig.video(size))
        results = [cluster.directory / f"result-{number}" for number in range(count)]
        start = time.monotonic() + 3
        idle, before = measure_latency(cluster, lambda: time.monotonic() > start), rig.peak_mib(cluster)
        transfers = [pool.submit(send, cluster, result, as_job) for result in results]
        busy = measure_latency(cluster, lambda: all(transfer.done() for transfer in transfers))
        seconds, growth, ratio = time.monotonic() - start, rig.peak_mib(cluster) - before, busy[0] / idle[0]
        for transfer, result in zip(transfers, results, strict=True):
            transfer.result()
            assert filecmp.cmp(video, result, shallow=False), f"{result.name} differs"
    latencies = " | ".join(f"{median:.2f} / {p99:.2f} ms" for median, p99 in (idle, busy))
    print(f"| {'jobs' if as_job else 'direct'} | {seconds:.1f} s | {growth:.0f} MiB | {latencies} | {ratio:.1f} |")
    return growth < MAX_GROWTH_MIB and ratio <= MAX_RATIO


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("venv", type=Path, help="environment with the wheel")
    parser.add_argument("--mb", type=int, default=300, help="size of a video")
    parser.add_argument("--videos", type=int, default=4, help="videos at the same time")
    args = parser.parse_args()
    print("| Videos | Time | Growth | Median / p99 without videos | Beside the videos | Ratio of medians |")
    print("|---|--:|--:|--:|--:|--:|")
    verdicts = [measure(args.venv, args.mb * 10**6, args.videos, as_job) for as_job in (False, True)]
    if not all(verdicts):
        raise SystemExit(f"expected a growth below {MAX_GROWTH_MIB} MiB, and a ratio of at most {MAX_RATIO}")


if __name__ == "__main__":
    main()
