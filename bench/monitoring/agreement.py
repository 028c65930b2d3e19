"""Checks that the charts of the console, `mosectl status` and `mosectl bench` agree with wrk within 10 %.

Workers of 10 ms serve two gateways. The console and `status` observe the load of wrk. `mosectl bench` then sends the
same load, with one process for each gateway. Each figure is the median of its readings in all rounds.
"""

import argparse
import json
import socket
import statistics
import sys
import time
from collections import defaultdict
from collections.abc import Iterable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import NamedTuple

from cluster import running

BENCH = Path(__file__).resolve().parents[1]
sys.path.append(str(BENCH.parent / "tests/support"))
import kit  # noqa: E402

GATEWAYS = 2
TOLERANCE = 0.1
PIPELINE = "ten-ms"
# The figures of the cluster cover 5 s, and reach the leader about a second later.
SETTLING_SECONDS = 7
# Leaves time for a sample of the console, which takes one every 5 s.
WRK_SECONDS = SETTLING_SECONDS + 7


class Figures(NamedTuple):
    rate: float
    p50_ms: float
    p99_ms: float


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--clients", type=int, default=8, help="clients of each gateway")
    parser.add_argument("--rounds", type=int, default=3)
    options = parser.parse_args()
    medians = {source: median(readings) for source, readings in measure(options.clients, options.rounds).items()}
    print("| source | requests/s | p50 (ms) | p99 (ms) |\n|---|--:|--:|--:|")
    worst = 0.0
    for source, figures in medians.items():
        pairs = [(value, value / expected - 1) for value, expected in zip(figures, medians["wrk"], strict=True)]
        print(f"| {source} |", *(f"{value:.1f} ({difference:+.1%}) |" for value, difference in pairs))
        worst = max(worst, *(abs(difference) for _, difference in pairs))
    print(f"\nThe largest difference is {worst:.1%}, and the limit is {TOLERANCE:.0%}.")
    return int(worst > TOLERANCE)


def measure(clients: int, rounds: int) -> dict[str, list[Figures]]:
    with socket.create_server(("127.0.0.1", 0)) as probe:
        port = probe.getsockname()[1]
    urls = [f"http://127.0.0.{number + 1}:{port}/inference" for number in range(GATEWAYS)]
    readings: dict[str, list[Figures]] = defaultdict(list)
    with running(port, GATEWAYS) as cluster, ThreadPoolExecutor() as pool:
        cluster.deploy(BENCH / "services/ten_ms.py", "--name", PIPELINE, cwd=None)
        cluster.wait_until(lambda: all(kit.fetch(url, b"1").status == 200 for url in urls), "both gateways")
        console = cluster.start_mosectl("console")
        [link] = console.wait_until(lambda: [word for word in console.output.split() if "#token=" in word], "a link")
        for _ in range(rounds):
            start = time.time()
            wrk = pool.submit(run_wrk, cluster, urls[0], clients)
            time.sleep(WRK_SECONDS - 2)
            load = cluster.status()["pipelines"][0]["load"]
            readings["wrk"].append(wrk.result())
            readings["status"].append(Figures(*(load[name] for name in Figures._fields)))
            readings["console"].append(median(read_chart(link, start + SETTLING_SECONDS, start + WRK_SECONDS - 1)))
            halves = list(pool.map(lambda url: run_bench(cluster, url, clients), urls))
            # Percentiles cannot be merged, but those of all requests lie between those of the gateways.
            readings["bench"].append(median(halves)._replace(rate=sum(half.rate for half in halves)))
            print({source: figures[-1] for source, figures in readings.items()}, file=sys.stderr)
    return readings


def run_wrk(cluster: kit.Cluster, url: str, clients: int) -> Figures:
    """The script sends the requests of each thread to another gateway."""
    (cluster.directory / "request").write_text("1")
    flags = [f"-t{GATEWAYS}", f"-c{clients * GATEWAYS}", f"-d{WRK_SECONDS}s", "-s", BENCH / "support/post.lua"]
    output = cluster.run("wrk", *flags, url, env={"REQUEST_FILE": "request"}).stdout
    result = json.loads(output.partition("RESULT ")[2])
    assert result["bad_status"] + result["broken"] == 0, output
    return Figures(result["requests"] / result["micros"] * 1e6, result["p50"] / 1000, result["p99"] / 1000)


def run_bench(cluster: kit.Cluster, url: str, clients: int) -> Figures:
    [level] = cluster.json("bench", url, "-d", 1, "-c", clients, "--duration", "10s")["levels"]
    assert not level["errors"], level
    return Figures(level["rate"], level["latency"]["p50_ms"], level["latency"]["p99_ms"])


def read_chart(link: str, start: float, end: float) -> list[Figures]:
    address, token = link.split("#token=")
    response = kit.fetch(f"{address}api/pipelines/{PIPELINE}/samples", None, {"authorization": f"Bearer {token}"})
    chart = json.loads(response.body)
    points = zip(chart["at"], *(chart[name] for name in Figures._fields), strict=True)
    found = [Figures(*values) for at, *values in points if start <= at <= end]
    assert found, f"the console has no sample between {start} and {end}: {chart}"
    return found


def median(readings: Iterable[Figures]) -> Figures:
    return Figures(*map(statistics.median, zip(*readings, strict=True)))


if __name__ == "__main__":
    sys.exit(main())
