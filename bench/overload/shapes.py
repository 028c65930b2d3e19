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
from typing import NamedTuple

from arrivals import allow_many_connections
from experiments import Failing, Flood, Overload, Spike
from figures import log, spread, table
from setups import SETUPS, serve

# Neighbors take about the same time, because they run together. A caller has 6 s in the queue, and 6 s in `forward`.
# The capacities follow from service/server.py. With many tenants, a batch has one request.
SHAPES = {
    "loop": Overload("loop", timeout=12),
    "fan-out": Overload("fan-out", timeout=12),
    "fixed": Overload("sleep"),
    "varying": Overload("sleep", varies=True),
    "batches": Overload("batches", capacity=4 * 4 / 0.4),
    "slow": Overload("slow", capacity=4 / 0.5),
    "few-tenants": Overload("few-tenants", capacity=4 * 8 / 0.36),
    "slow-batches": Overload("slow-batches", capacity=4 / 0.8),
    "many-tenants": Overload("many-tenants", capacity=4 / 0.22),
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
    "keys-tenants": Flood("many-tenants", capacity=4 / 0.22),
    "keys-full": Flood("short-queue"),
    "spike": Spike("sleep"),
    "spike-queue-timeout": Spike("queue-timeout"),
    "failing": Failing("failing"),
    "flaky": Failing("flaky"),
}


class Case(NamedTuple):
    shape: str
    setup: str
    venv: Path


# The shares of one round by column. Empty if the round has failed.
Shares = dict[str, float]


def main() -> int:
    options = parse_arguments()
    allow_many_connections()
    cases = itertools.starmap(Case, itertools.product(options.shapes, options.setups, options.venvs))
    pending = itertools.product(cases, range(options.seed, options.seed + options.rounds))
    results: dict[Case, list[Shares]] = {}
    context = multiprocessing.get_context("spawn")  # gives each process its own `kit.HOST`
    with context.Manager() as manager, ProcessPoolExecutor(options.parallel, context) as processes:
        while group := list(itertools.islice(pending, options.parallel)):
            started = manager.Barrier(len(group))
            runs = [(case, processes.submit(measure, case, seed, started, options)) for case, seed in group]
            for case, run in runs:
                results.setdefault(case, []).append(run.result())
    complete = {case: rounds for case, rounds in results.items() if all(rounds)}
    print_tables(complete, names_builds=len(options.venvs) > 1)
    return int(complete != results)


def print_tables(results: dict[Case, list[Shares]], names_builds: bool) -> None:
    for caption, cases in itertools.groupby(results, key=lambda case: SHAPES[case.shape].caption):
        rows = []
        for case in cases:
            columns = list(results[case][0])
            cells = (spread((100 * shares[column] for shares in results[case]), ".1f") for column in columns)
            rows.append([case.shape, f"{case.setup}, {case.venv}" if names_builds else case.setup, *cells])
        print(f"{caption} (in percent):\n\n{table(['Shape', 'Setup', *columns], rows, labels=2)}")


def measure(case: Case, seed: int, started: Barrier, options: argparse.Namespace) -> Shares:
    shape, shares = SHAPES[case.shape], Shares()
    try:
        with contextlib.ExitStack() as running:
            try:
                service = running.enter_context(serve(case.venv, case.setup, shape.service, shape.key_count))
            finally:
                started.wait()  # the starts of other cases would slow down this one
            for row in shape.run(service, argparse.Namespace(**vars(options) | {"seed": seed})):
                shares |= row.shares
                log(*case, f"seed {seed}:", *row)
    except Exception:
        log(*case, f"failed: {traceback.format_exc()}")
        return {}
    return shares


def parse_arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("venvs", nargs="+", type=Path, metavar="VENV", help="environment with a wheel to measure")
    parser.add_argument("--shapes", nargs="+", choices=SHAPES, default=list(SHAPES), metavar="NAME", help="%(choices)s")
    parser.add_argument("--setups", nargs="+", choices=SETUPS, default=list(SETUPS))
    parser.add_argument("--loads", nargs="+", type=float, default=[0.8, 1.25, 2, 10], help="multiples of the capacity")
    parser.add_argument("--seconds", type=float, default=10, help="length of the steady period (%(default)s)")
    parser.add_argument("--parallel", type=int, default=6, help="services that run at the same time (%(default)s)")
    parser.add_argument("--rounds", type=int, default=1, help="each has its own service and seed")
    parser.add_argument("--seed", type=int, default=0)
    options = parser.parse_args()
    if min(*options.loads, options.rounds, options.seconds, options.parallel) <= 0:
        parser.error("--loads, --rounds, --seconds and --parallel must be above 0")
    for venv in options.venvs:
        if not (venv / "bin/mosectl").exists():
            parser.error(f"{venv} has no bin/mosectl: pass a virtual environment in which the wheel is installed")
    return options


if __name__ == "__main__":
    sys.exit(main())
