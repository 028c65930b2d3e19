"""Measures how well clusters use their replicas, for pipelines of many shapes. bench/README.md explains the method."""

import argparse
import contextlib
import signal
from collections.abc import Iterator, Sequence
from multiprocessing.pool import ThreadPool
from pathlib import Path
from typing import NamedTuple

from figures import log, spread, table
from kit import Cluster
from loads import LOAD, Figures, Settings, measure
from offline import leave_network
from overload.arrivals import allow_many_connections
from ray_chain import FORMS
from servers import deploy, start_cluster, start_ray
from shapes import SHAPES, Layout

COLUMNS = ["Shape", "Rate ÷ capacity", "Mean, ideal ÷ measured", "p99, ideal ÷ measured", "Failed, %"]


class Case(NamedTuple):
    shape: str
    venv: Path


# The label of a row, and the figures of its rounds.
Row = tuple[str, list[Figures]]


def main() -> None:
    options = parse_arguments()
    if options.ray:
        leave_network()
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # stops the servers, too
    allow_many_connections()
    rows: list[Row] = []
    for layout in dict.fromkeys(SHAPES[name].layout for name in options.shapes):
        rows += measure_layout(layout, options)
    if options.ray:
        rows += (measure_ray(form, options) for form in options.ray_forms)
    print(table(COLUMNS, map(format_row, rows)))
    print(f"Latencies and failures are those at {LOAD:.0%} of the capacity. A failed request counts until its error.")


def measure_layout(layout: Layout, options: argparse.Namespace) -> Iterator[Row]:
    """Starts one cluster for each build. The builds of a shape run together or in turn, with the same requests."""
    cases = [Case(name, venv) for name in options.shapes if SHAPES[name].layout == layout for venv in options.venvs]
    with contextlib.ExitStack() as running:
        clusters = {venv: running.enter_context(start_cluster(venv, layout)) for venv in options.venvs}
        for first in range(0, len(cases), options.parallel):
            yield from measure_group(cases[first : first + options.parallel], clusters, options)


def measure_group(cases: list[Case], clusters: dict[Path, Cluster], options: argparse.Namespace) -> list[Row]:
    def start(case: Case) -> list[str]:
        return deploy(clusters[case.venv], case.shape, SHAPES[case.shape])

    def run(case: Case, addresses: list[str]) -> Row:
        title = f"{case.shape}, {case.venv}" if len(options.venvs) > 1 else case.shape
        return measure_rounds(title, case.shape, addresses, options)

    with ThreadPool(len(cases)) as threads:
        # All start before any is measured, because a start needs much more CPU time than the load.
        services = threads.map(start, cases)
        rows = threads.starmap(run, zip(cases, services, strict=True))
    for case in cases:
        clusters[case.venv].mosectl("delete", case.shape)
    return rows


def measure_ray(form: str, options: argparse.Namespace) -> Row:
    """No other server runs beside Ray Serve, because it uses CPU time while idle."""
    with start_ray(options.ray, form, SHAPES["chain"]) as addresses:
        return measure_rounds(f"chain, Ray Serve, {form}", "chain", addresses, options)


def measure_rounds(title: str, shape: str, addresses: Sequence[str], options: argparse.Namespace) -> Row:
    rounds = []
    for seed in range(options.seed, options.seed + options.rounds):
        figures = measure(SHAPES[shape], addresses, f"/{shape}", Settings(options.seconds, options.clients, seed))
        log(f"{title}, seed {seed}: rate {figures.rate:.3f}, {figures.details}")
        rounds.append(figures)
    return title, rounds


def format_row(row: Row) -> list[str]:
    title, rounds = row
    return [
        title,
        spread((each.rate for each in rounds), ".2f"),
        spread((each.mean for each in rounds), ".2f"),
        spread((each.p99 for each in rounds), ".2f"),
        spread((100 * each.failed for each in rounds), ".1f"),
    ]


def parse_arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("venvs", nargs="+", type=Path, metavar="VENV", help="environment with a wheel and wsproto")
    parser.add_argument("--shapes", nargs="*", choices=SHAPES, default=list(SHAPES), metavar="NAME", help="%(choices)s")
    parser.add_argument("--seconds", type=float, default=20, help="length of the random load (%(default)s)")
    parser.add_argument("--clients", type=int, default=2, help="for each request that can run at once (%(default)s)")
    parser.add_argument("--parallel", type=int, default=5, help="pipelines with load at the same time (%(default)s)")
    parser.add_argument("--rounds", type=int, default=1, help="each has its own seed")
    parser.add_argument("--seed", type=int, default=0)
    parser.add_argument("--ray", type=Path, metavar="VENV", help="also measure the chain with Ray Serve from here")
    parser.add_argument("--ray-forms", nargs="+", choices=FORMS, default=list(FORMS))
    options = parser.parse_args()
    if min(options.seconds, options.clients, options.parallel, options.rounds) < 1:
        parser.error("--seconds, --clients, --parallel and --rounds must be at least 1")
    options.venvs, options.shapes = list(dict.fromkeys(options.venvs)), list(dict.fromkeys(options.shapes))
    for venv in options.venvs:
        if not (venv / "bin/mosectl").exists():
            parser.error(f"{venv} has no bin/mosectl: pass a virtual environment in which the wheel is installed")
    return options


if __name__ == "__main__":
    main()
