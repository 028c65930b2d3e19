"""Sends the same fivefold step of load to a cluster and then to Ray Serve, and compares their autoscalers.

Exits with 1 if a request to the cluster fails, or if a server never has the needed replicas.
"""

import argparse
import asyncio
import math
import os
import signal
import sys
from itertools import accumulate
from pathlib import Path

from load import NEEDED_REPLICAS, Record, Step, measure
from offline import leave_network
from plot import draw
from servers import start_cluster, start_ray

PICTURE = Path(__file__).resolve().parents[2] / "target/autoscaling.png"


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--before", type=int, default=30, help="seconds of low load before the step")
    parser.add_argument("--during", type=int, default=120, help="seconds of high load")
    parser.add_argument("--after", type=int, default=150, help="seconds of low load after the step")
    parser.add_argument("--seed", type=int, default=1, help="selects the times of the requests")
    parser.add_argument("--picture", type=Path, default=PICTURE, help="file to write")
    options = parser.parse_args()
    if min(options.before, options.during, options.after) < 5:
        parser.error("each phase must last at least 5 seconds")
    leave_network()
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    os.environ.setdefault("MOSEC_LOG_LEVEL", "warning")

    step = Step(*accumulate([options.before, options.during, options.after]))
    arrivals = step.arrivals(options.seed)
    records = []
    # One at a time, because the starts of one server would slow down those of the other.
    for start in (start_cluster, start_ray):
        with start() as server:
            print(f"sending {len(arrivals)} requests to {server.name} in {step.end} s", file=sys.stderr)
            records.append(asyncio.run(measure(server, arrivals, step.end)))
    print_table(step, records)
    draw(step, arrivals, records, options.picture)
    never_ready = any(math.isinf(record.seconds_until_ready(step.rise)) for record in records)
    return int(records[0].failures > 0 or never_ready)


def print_table(step: Step, records: list[Record]) -> None:
    columns = [summarize(step, record) for record in records]
    print(f"| | {' | '.join(record.name for record in records)} |")
    print("|---|" + "--:|" * len(records))
    for row in columns[0]:
        print(f"| {row} | {' | '.join(column[row] for column in columns)} |")


def summarize(step: Step, record: Record) -> dict[str, str]:
    counts = [count for _, count in record.replicas]
    before = [count for time, count in record.replicas if time < step.rise][-1]
    return {
        f"Seconds until {NEEDED_REPLICAS} replicas are ready": f"{record.seconds_until_ready(step.rise):.1f}",
        "Failed requests": f"{record.failures} of {len(record.requests):,}",
        "p99 during the step, in seconds": f"{record.p99(step.rise, step.fall):.1f}",
        "Replicas: before the step, maximum, and at the end": f"{before}, {max(counts)}, {counts[-1]}",
        f"Replica-seconds until the load falls ({step.fall} s)": f"{record.replica_seconds(step.fall):,.0f}",
        f"Replica-seconds of the whole run ({step.end} s)": f"{record.replica_seconds(step.end):,.0f}",
    }


if __name__ == "__main__":
    sys.exit(main())
