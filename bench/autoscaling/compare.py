"""Sends the same fivefold step of load to a cluster and then to Ray Serve, and compares their autoscalers.

Fails if a request to the cluster fails, or if a server grows before the step or never has the needed replicas.
"""

import argparse
import asyncio
import math
import os
import signal
import sys
from itertools import accumulate
from pathlib import Path

from figures import log, spread, table
from load import NEEDED_REPLICAS, Record, Step, measure
from offline import leave_network
from plot import draw
from servers import MIN_REPLICAS, start_cluster, start_ray

PICTURE = Path(__file__).resolve().parents[2] / "target/autoscaling.png"


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--before", type=int, default=30, help="seconds of low load before the step")
    parser.add_argument("--during", type=int, default=120, help="seconds of high load")
    parser.add_argument("--after", type=int, default=150, help="seconds of low load after the step")
    parser.add_argument("--rounds", type=int, default=1)
    parser.add_argument("--seed", type=int, default=1, help="selects the times of the requests")
    parser.add_argument("--picture", type=Path, default=PICTURE, help="file to write")
    options = parser.parse_args()
    if min(options.before, options.during, options.after) < 5:
        parser.error("each phase must last at least 5 seconds")
    leave_network()
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    os.environ.setdefault("MOSEC_LOG_LEVEL", "warning")

    step = Step(*accumulate([options.before, options.during, options.after]))
    records: dict[str, list[Record]] = {}
    for number in range(options.rounds):
        arrivals = step.arrivals(options.seed + number)
        # One at a time, because the starts of one server would slow down those of the other.
        for start in (start_cluster, start_ray):
            with start() as server:
                log(f"sending {len(arrivals)} requests to {server.name} in {step.end} s")
                records.setdefault(server.name, []).append(asyncio.run(measure(server, arrivals, step.end)))
    columns = [summarize(step, rounds) for rounds in records.values()]
    print(table(["", *records], ([row, *(column[row] for column in columns)] for row in columns[0])))
    print("Before the step, requests are evenly spaced, so that no server grows early. The plot shows the first round.")
    draw(step, step.arrivals(options.seed), [rounds[0] for rounds in records.values()], options.picture)
    is_comparable = all(
        record.replicas_before(step.rise) == MIN_REPLICAS and math.isfinite(record.seconds_until_ready(step.rise))
        for rounds in records.values()
        for record in rounds
    )
    return int(not is_comparable or any(record.failures for record in records["cluster"]))


def summarize(step: Step, rounds: list[Record]) -> dict[str, str]:
    ready = [each.seconds_until_ready(step.rise) for each in rounds]
    requests = sum(len(each.requests) for each in rounds)
    return {
        "Replicas before the step": spread(each.replicas_before(step.rise) for each in rounds),
        f"Seconds until {NEEDED_REPLICAS} replicas are ready": spread(ready, ".1f"),
        "p99 during the step, in seconds": spread((each.p99(step.rise, step.fall) for each in rounds), ".1f"),
        "Most replicas": spread(max(count for _, count in each.replicas) for each in rounds),
        f"Replica-seconds in {step.end} s": spread(each.replica_seconds(step.end) for each in rounds),
        "Failed requests": f"{sum(each.failures for each in rounds)} of {requests:,}",
    }


if __name__ == "__main__":
    sys.exit(main())
