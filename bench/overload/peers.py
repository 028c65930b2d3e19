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
SERVICE = Workload("bench/embed_peers.py", (1,), lambda _: (b'["warm-up"]', None))


class Server(NamedTuple):
    name: str
    command: list[object]
    #: The flag for a queue limit, with a placeholder for its `requests` or `seconds`.
    limit: str = ""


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
    comparison = Comparison(*run_model_alone(), options)
    servers = list_servers(options.venv)
    curves = [curve for name in options.servers for curve in comparison.measure(servers[name])]
    print(format_table(curves, options.loads, comparison.capacity))
    site.addsitedir(str(next(RAY.glob("lib/python*/site-packages"))))  # has Matplotlib
    draw(curves, options.loads, comparison.capacity, PATIENCE, options.picture)


def run_model_alone() -> tuple[list[Request], float]:
    """Returns requests that know their vectors, and the texts per second of the model."""
    from embeddings import TOLERANCE, paragraphs
    from sentence_transformers import SentenceTransformer

    def is_right(expected: Any, body: bytes) -> bool:
        [vector] = json.loads(body)
        return bool(abs(expected - vector).max() <= TOLERANCE)

    model = SentenceTransformer(MODEL)
    # Texts of similar lengths keep the rate steady in short periods.
    similar = [text for text in paragraphs() if 60 <= len(model.tokenizer.encode(text, truncation=True)) <= 80]
    texts = random.Random(0).choices(similar, k=24 * BATCH_SIZE)
    batches = [texts[first : first + BATCH_SIZE] for first in range(0, len(texts), BATCH_SIZE)]
    model.encode(batches[0])
    start = time.perf_counter()
    checks = [functools.partial(is_right, vector) for batch in batches for vector in model.encode(batch)]
    rate = len(texts) / (time.perf_counter() - start)
    return [Request(json.dumps([text]).encode(), check) for text, check in zip(texts, checks, strict=True)], rate


class Comparison(NamedTuple):
    requests: list[Request]
    #: That of the model alone, so that all servers get the same arrivals.
    capacity: float
    options: argparse.Namespace

    def measure(self, server: Server) -> Iterator[Curve]:
        """Yields the curve with the defaults, and then that with the best limit."""
        with serve(server) as running:
            own = client(running, 60).measure_capacity(itertools.cycle(self.requests), 3 * BATCH_SIZE, seconds=4)
            log(f"  answers/s for clients that wait: {own:.1f}")
            yield Curve(server.name, self.repeat(running, PATIENCE))
        if not server.limit:
            return
        flags = {
            server.limit.format(seconds=seconds, requests=max(1, round(seconds * own))): seconds
            for seconds in self.options.limits
        }
        sweep = {}
        for flag, seconds in flags.items() if len(flags) > 1 else ():
            with serve(server, flag) as running:
                [sweep[flag]] = self.climb(running, [SWEEP_LOAD], seconds, seed=0)
        best = max(flags, key=lambda flag: sweep.get(flag, 0))
        with serve(server, best) as running:
            rates = self.repeat(running, flags[best])
        yield Curve(server.name, rates, best.lstrip("-").replace("-", " ").replace("=", " "))

    def repeat(self, running: RunningServer, longest_wait: float) -> list[tuple[float, ...]]:
        """Returns the answers per second, by load and round."""
        rounds = []
        for seed in range(self.options.rounds):
            running.wait_until_ready()  # its request waits behind those that the previous round has left
            rounds.append(self.climb(running, self.options.loads, longest_wait, seed))
        return list(zip(*rounds, strict=True))

    def climb(self, running: RunningServer, loads: Sequence[float], longest_wait: float, seed: int) -> list[float]:
        """Raises the load in steps. Returns the answers per second of each, after the queue has had time to fill."""
        requests, schedule, periods, end = itertools.cycle(self.requests), [], [], 0.0
        for load in loads:
            settled = end + 1 + (longest_wait / (load - 1) if load > 1 else 0)
            schedule += poisson(requests, load * self.capacity, end, settled, seed)
            end = settled + self.options.seconds
            schedule += poisson(requests, load * self.capacity, settled, end, seed)
            periods.append((settled, end))
        results = client(running, PATIENCE).send(schedule)
        if any(each.outcome == WRONG for each in results):
            raise ServerError("a vector differs from that of the model alone")
        rates = [answer_rate(results, *period) for period in periods]
        print("  answers/s:", *(f"{rate:.1f}" for rate in rates), file=sys.stderr)
        return rates


def client(running: RunningServer, patience: float) -> Client:
    return Client([f"127.0.0.1:{running.port}"], patience)


@contextlib.contextmanager
def serve(server: Server, *flags: str) -> Iterator[RunningServer]:
    command = ["env", *map(str, server.command), "--address=127.0.0.1", "--port={port}", *flags]
    start = time.monotonic()
    with RunningServer(shlex.join(command), SERVICE) as running:
        running.wait_until_ready()
        print(server.name, *flags, f"is ready after {time.monotonic() - start:.0f} s", file=sys.stderr)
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
