"""Measures how the time and the memory of a batch grow with ten times the lines."""

import time
from argparse import Namespace

from common import peak_mib, run_batch, serve

LINES = 100_000


def measure(options: Namespace) -> None:
    print("| Lines | Seconds | Lines/s | Peak memory of the gateway, MiB |\n|--:|--:|--:|--:|")
    small, large = (run(options, int(LINES * options.scale) * factor) for factor in (1, 10))
    print(f"\nThe time grows {large[0] / small[0]:.1f}-fold, and the memory {large[1] / small[1]:.2f}-fold.")


def run(options: Namespace, lines: int) -> tuple[float, float]:
    with serve(options, "echo", BATCH_SIZE=256) as service:
        start = time.perf_counter()
        for number, result in enumerate(run_batch(service, ({"n": n} for n in range(lines)))):
            assert result == {"n": number}, result
        seconds = time.perf_counter() - start
        peak = peak_mib(service.pid)
    print(f"| {lines:,} | {seconds:.1f} | {lines / seconds:,.0f} | {peak:.0f} |", flush=True)
    return seconds, peak
