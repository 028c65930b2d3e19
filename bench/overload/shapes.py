"""Measures the answers in time under overload, for services of many shapes. bench/README.md explains the method."""

import argparse
import contextlib
import itertools
import multiprocessing
import sys
import traceback
from concurrent.futures import ProcessPoolExecutor
from pathlib import Path
from threading import Barrier

from arrivals import allow_many_connections
from experiments import Failing, Flood, Overload, Row
from setups import SETUPS, serve

# Neighbors take about the same time, because they run together. A caller has 6 s in the queue, and 6 s in `forward`.
SHAPES = {
    "loop": Overload("loop", timeout=12),
    "fan-out": Overload("fan-out", timeout=12),
    "fixed": Overload("sleep"),
    "varying": Overload("sleep", varies=True, clients=12),
    "batches": Overload("batches", clients=64),
    "few-tenants": Overload("few-tenants", clients=96),
    "many-tenants": Overload("many-tenants"),
    "slow": Overload("slow", clients=4),
    "slow-batches": Overload("slow-batches", clients=8),
    "stages": Overload("stages"),
    "generator": Overload("generator"),
    "engine": Overload("engine", timeout=600, patience=3),
    "engine-unlimited": Overload("engine-unlimited", timeout=600, patience=3),
    "impatient": Overload("sleep", patience=2),
    "impatient-stages": Overload("stages", patience=2),
    "impatient-loop": Overload("loop", timeout=12, patience=2),
    "impatient-fan-out": Overload("fan-out", timeout=12, patience=2),
    "keys": Flood("sleep"),
    "keys-stages": Flood("stages"),
    "keys-loop": Flood("loop"),
    "keys-tenants": Flood("many-tenants"),
    "keys-full": Flood("short-queue"),
    "failing": Failing("failing"),
}


def main() -> int:
    options = parse_arguments()
    allow_many_connections()
    cases = itertools.product(options.shapes, options.setups, options.venvs)
    results, context = [], multiprocessing.get_context("spawn")  # gives each process its own `kit.HOST`
    with context.Manager() as manager, ProcessPoolExecutor(options.parallel, context) as processes:
        while group := list(itertools.islice(cases, options.parallel)):
            started = manager.Barrier(len(group))
            runs = [processes.submit(measure, *case, started, options) for case in group]
            results += [run.result() for run in runs]
    for columns, rows in itertools.groupby(itertools.chain(*results), key=list):
        for cells in [columns, ["---"] * len(columns), *(row.values() for row in rows)]:
            print(f"| {' | '.join(cells)} |")
        print()
    return 0 if all(results) else 1


def measure(name: str, setup: str, venv: Path, started: Barrier, options: argparse.Namespace) -> list[Row]:
    """Returns the rows of one case, or none if it has failed."""
    shape, rows = SHAPES[name], []
    case = {"Shape": name, "Setup": setup} | ({"Build": str(venv)} if len(options.venvs) > 1 else {})
    try:
        with contextlib.ExitStack() as running:
            try:
                service = running.enter_context(serve(venv, setup, shape.service, shape.key_count))
            finally:
                started.wait()  # the starts of other cases would lower the measured capacity
            for row in shape.run(service, options):
                rows.append(case | row)
                print(" | ".join(rows[-1].values()), file=sys.stderr)
    except Exception:
        print(f"{case} failed: {traceback.format_exc()}", file=sys.stderr)
        return []
    return rows


def parse_arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("venvs", nargs="+", type=Path, metavar="VENV", help="environment with a wheel to measure")
    parser.add_argument("--shapes", nargs="+", choices=SHAPES, default=list(SHAPES), metavar="NAME", help="%(choices)s")
    parser.add_argument("--setups", nargs="+", choices=SETUPS, default=list(SETUPS))
    parser.add_argument("--loads", nargs="+", type=float, default=[0.8, 1.25, 2, 10], help="multiples of the capacity")
    parser.add_argument("--seconds", type=float, default=10, help="length of the steady period (%(default)s)")
    parser.add_argument("--parallel", type=int, default=6, help="services that run at the same time (%(default)s)")
    parser.add_argument("--seed", type=int, default=0)
    options = parser.parse_args()
    if min(*options.loads, options.seconds, options.parallel) <= 0:
        parser.error("--loads, --seconds and --parallel must be above 0")
    for venv in options.venvs:
        if not (venv / "bin/mosectl").exists():
            parser.error(f"{venv} has no bin/mosectl: pass a virtual environment in which the wheel is installed")
    return options


if __name__ == "__main__":
    sys.exit(main())
