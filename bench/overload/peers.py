"""Plots the answers in time against the load for a real model, beside MOSEC, LitServe and Ray Serve."""

import argparse
import contextlib
import functools
import itertools
import json
import os
import random
import shlex
import signal
import site
import sys
import sysconfig
import time
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any, NamedTuple

from arrivals import WRONG, Client, Request, allow_many_connections, answer_rate, poisson
from curves import Curve, draw, format_table
from figures import log
from offline import leave_network_with_model
from run import ROOT, RunningServer, ServerError, Workload

MODEL = "sentence-transformers/all-MiniLM-L6-v2"
BATCH_SIZE = 8
# Seconds after which a client leaves. This is also the default timeout of MOSEC and this project.
PATIENCE = 3
SWEEP_LOAD = 2
RAY = ROOT / "target/autoscaling-venv"
SERVICE = Workload("bench/inference/embed_peers.py", (1,), lambda _: (b'["warm-up"]', None))


class Server(NamedTuple):
    name: str
    command: list[object]
    #: The flag for a queue limit, with a placeholder for its `requests` or `seconds`.
    limit: str = ""


class Setup(NamedTuple):
    server: Server
    #: Sets the queue limit, unless it is empty.
    flag: str = ""
    #: Seconds of work that the queue can hold.
    longest_wait: float = PATIENCE

    @property
    def label(self) -> str:
        return self.flag.lstrip("-").replace("-", " ").replace("=", " ")


def list_servers(venv: Path) -> dict[str, Server]:
    mosec = ROOT / "target/reference-venv/bin/python"
    ray = [RAY / "bin/python", Path(__file__).with_name("ray_embed.py"), MODEL]
    # LitServe limits only the time in its queue, by default to 30 s.
    litserve: list[object] = ["PEER=litserve", sys.executable, "{script}", "--queue-timeout=30"]
    return {
        "ours": Server("This project", ["PEER=mosec", venv.absolute() / "bin/python", "{script}"]),
        "mosec": Server("MOSEC", ["PEER=mosec", mosec, "{script}"], "--capacity={requests}"),
        "litserve": Server("LitServe", litserve, "--queue-timeout={seconds:g}"),
        "ray": Server("Ray Serve", ray, "--max-queued-requests={requests}"),
    }


def main() -> None:
    options = parse_arguments()
    leave_network_with_model(MODEL)
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # stops the servers, too
    allow_many_connections()
    # With one thread for the model, the server and the client have a core of their own.
    os.environ.update(HF_HUB_OFFLINE="1", OMP_NUM_THREADS="1", TOKENIZERS_PARALLELISM="false")
    os.environ.update(BATCH_SIZE=str(BATCH_SIZE), MODEL_PACKAGES=sysconfig.get_path("purelib"))
    comparison = Comparison(options)
    servers = list_servers(options.venv)
    setups = [setup for name in options.servers for setup in comparison.choose_setups(servers[name])]
    curves, capacities = comparison.measure(setups)
    print(format_table(curves, options.loads, capacities))
    site.addsitedir(str(next(RAY.glob("lib/python*/site-packages"))))  # has Matplotlib
    draw(curves, options.loads, capacities, PATIENCE, options.picture)


class Comparison:
    def __init__(self, options: argparse.Namespace) -> None:
        from embeddings import TOLERANCE, keep_freed_memory, paragraphs
        from sentence_transformers import SentenceTransformer

        keep_freed_memory()

        def is_right(expected: Any, body: bytes) -> bool:
            [vector] = json.loads(body)
            return bool(abs(expected - vector).max() <= TOLERANCE)

        self.options, self.model = options, SentenceTransformer(MODEL)
        # Texts of similar lengths keep the rate steady in short periods.
        similar = [text for text in paragraphs() if 60 <= len(self.model.tokenizer.encode(text, truncation=True)) <= 80]
        self.texts = random.Random(0).choices(similar, k=24 * BATCH_SIZE)
        self.model.encode(self.texts[:BATCH_SIZE])
        vectors, self.capacity = self.run_model_alone()
        self.requests = [
            Request(json.dumps([text]).encode(), functools.partial(is_right, vector))
            for text, vector in zip(self.texts, vectors, strict=True)
        ]

    def run_model_alone(self) -> tuple[list[Any], float]:
        """Returns the vectors, and the texts per second."""
        start, firsts = time.perf_counter(), range(0, len(self.texts), BATCH_SIZE)
        vectors = [vector for first in firsts for vector in self.model.encode(self.texts[first : first + BATCH_SIZE])]
        rate = len(vectors) / (time.perf_counter() - start)
        log(f"The model alone: {rate:.1f} texts/s")
        return vectors, rate

    def choose_setups(self, server: Server) -> Iterator[Setup]:
        """Yields the server with its defaults, and then with its best limit."""
        yield Setup(server)
        if not server.limit:
            return
        first, *others = (
            Setup(server, server.limit.format(seconds=wait, requests=max(1, round(wait * self.capacity))), wait)
            for wait in self.options.limits
        )
        yield max(first, *others, key=lambda setup: self.climb(setup, [SWEEP_LOAD], seed=0)) if others else first

    def measure(self, setups: list[Setup]) -> tuple[list[Curve], list[float]]:
        """Returns a curve for each setup, and the model's capacity in each round.

        The speed of a machine drifts, so each round covers the model and all setups, in another order.
        """
        capacities, rounds = [], []
        for seed in range(self.options.rounds):
            _, self.capacity = self.run_model_alone()
            capacities.append(self.capacity)
            order = random.Random(seed).sample(range(len(setups)), len(setups))
            rounds.append({number: self.climb(setups[number], self.options.loads, seed) for number in order})
        curves = [
            Curve(setup.server.name, list(zip(*(rates[number] for rates in rounds), strict=True)), setup.label)
            for number, setup in enumerate(setups)
        ]
        return curves, capacities

    def climb(self, setup: Setup, loads: Sequence[float], seed: int) -> list[float]:
        """Raises the load in steps. Returns the answers per second of each, after the queue has had time to fill."""
        requests, schedule, periods, end = itertools.cycle(self.requests), [], [], 0.0
        for load in loads:
            settled = end + 1 + (setup.longest_wait / (load - 1) if load > 1 else 0)
            schedule += poisson(requests, load * self.capacity, end, settled, seed)
            end = settled + self.options.seconds
            schedule += poisson(requests, load * self.capacity, settled, end, seed)
            periods.append((settled, end))
        # Some servers use CPU time while idle, so each runs only during its turn.
        with serve(setup) as running:
            results = Client([f"127.0.0.1:{running.port}"], PATIENCE).send(schedule)
        if any(each.outcome == WRONG for each in results):
            raise ServerError("a vector differs from that of the model alone")
        rates = [answer_rate(results, *period) for period in periods]
        log("  answers/s:", *(f"{rate:.1f}" for rate in rates))
        return rates


@contextlib.contextmanager
def serve(setup: Setup) -> Iterator[RunningServer]:
    command = ["env", *map(str, setup.server.command), "--address=127.0.0.1", "--port={port}", *setup.flag.split()]
    start = time.monotonic()
    with RunningServer(shlex.join(command), SERVICE) as running:
        running.wait_until_ready()
        log(f"{setup.server.name}, {setup.label or 'defaults'}: ready after {time.monotonic() - start:.0f} s")
        yield running


def parse_arguments() -> argparse.Namespace:
    parser, names = argparse.ArgumentParser(description=__doc__), list(list_servers(Path()))
    parser.add_argument("venv", type=Path, help="environment with the wheel to measure")
    parser.add_argument("--servers", nargs="+", choices=names, default=names)
    parser.add_argument("--loads", nargs="+", type=float, default=[0.8, 1.25, 2, 10], help="multiples of the capacity")
    parser.add_argument("--limits", nargs="+", type=float, default=[0.5, 1, 2], help="queue limits, in seconds of work")
    parser.add_argument("--seconds", type=float, default=6, help="measured time at each load (%(default)s)")
    parser.add_argument("--rounds", type=int, default=1)
    parser.add_argument("--picture", type=Path, default=ROOT / "docs/img/bench-overload.png")
    options = parser.parse_args()
    if min(*options.loads, *options.limits, options.rounds, options.seconds) <= 0:
        parser.error("--loads, --limits, --rounds and --seconds must be above 0")
    options.loads.sort()
    return options


if __name__ == "__main__":
    main()
