"""Measures how the time and the memory of a batch grow with ten times the lines."""

import time
from argparse import Namespace

from common import peak_mib, run_batch, serve
from figures import spread, table

LINES = 100_000


def measure(options: Namespace) -> None:
    sizes = [int(LINES * options.scale) * factor for factor in (1, 10)]
    rounds = [[run(options, lines) for lines in sizes] for _ in range(options.rounds)]
    rows = ([f"{lines:,}", *map(spread, zip(*runs, strict=True))] for lines, *runs in zip(sizes, *rounds, strict=True))
    print(table(["Lines", "Lines/s", "Peak memory of the gateway, MiB"], rows))


def run(options: Namespace, lines: int) -> tuple[float, float]:
    with serve(options, "echo", BATCH_SIZE=256) as service:
        start = time.perf_counter()
        for number, result in enumerate(run_batch(service, ({"n": n} for n in range(lines)))):
            assert result == {"n": number}, result
        return lines / (time.perf_counter() - start), peak_mib(service.pid)
