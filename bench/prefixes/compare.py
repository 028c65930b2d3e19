"""Compares the cache hits with `affinity: prefix`, with `smg` (the gateway of SGLang) and with round robin.

The workload `llama` has two real `llama-server` processes. All others have four engines that simulate a cache.
Exits with 1 if, with simulated engines, the median share is more than 5 points behind `smg` with one gateway, or not
ahead of it with two. It also does so if `llama-server` has less than 80 % of the tokens in its cache, or if its first
token comes no sooner than with round robin.
"""

import argparse
import asyncio
import math
import shlex
import sys
import tempfile
from collections import defaultdict
from contextlib import AbstractContextManager
from pathlib import Path
from statistics import median

import routers
from client import MODEL, Result, converse
from counting_model import CountingModel
from figures import log, spread, table
from offline import leave_network
from routers import Engines
from workloads import FOR_LLAMA, SIMULATED

# The policy of `smg` or the affinity of this project, and the number of gateways.
ROUTERS = {
    "round robin": ("round_robin", 1),
    "prompt": ("prompt", 1),
    "prefix": ("prefix", 1),
    "smg": ("cache_aware", 1),
    "prefix, two gateways": ("prefix", 2),
    "smg, two gateways": ("cache_aware", 2),
}
MAX_POINTS_BEHIND = 5
MIN_LLAMA_PERCENT = 80
# Each slot keeps one prompt, so one server cannot keep all eight.
LLAMA_SLOTS = 5


def main() -> int:
    options = parse_options()
    # The defaults of `smg` may lead to other hosts, such as a model hub.
    leave_network()
    rows, misses = [], []
    with tempfile.TemporaryDirectory() as directory:
        for workload in options.workloads:
            results = measure(options, workload, Path(directory))
            for router, rounds in results.items():
                cached = spread((result.cached_percent for result in rounds), ".1f")
                first_token = spread(result.first_token_ms for result in rounds)
                rows.append([workload, router, cached, first_token])
            misses += [f"{workload}: {miss}" for miss in find_misses(workload, results)]
    print(table(["Workload", "Router", "Cached input tokens, %", "Mean time to the first token, ms"], rows, labels=2))
    print("Only the engines of `llama` are real. The others simulate a cache.", *misses, sep="\n")
    return 1 if misses else 0


def parse_options() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("venv", type=Path, help="virtual environment with the wheel to measure")
    parser.add_argument("--workloads", nargs="+", choices=[*SIMULATED, "llama"], default=[*SIMULATED, "llama"])
    parser.add_argument("--routers", nargs="+", choices=ROUTERS, default=list(ROUTERS))
    parser.add_argument("--nodes", type=int, choices=(1, 2, 4), default=2, help="nodes that have the engines")
    parser.add_argument("--rounds", type=int, default=3, help="each has other texts, and so other hashes")
    parser.add_argument("--llama-server", type=Path, default=Path("target/llama-env/bin/llama-server"))
    return parser.parse_args()


def measure(options: argparse.Namespace, name: str, directory: Path) -> dict[str, list[Result]]:
    """Returns the results of each round by router."""
    if name == "llama":
        workload, engines = FOR_LLAMA, llama_engines(options, directory)
    else:
        workload = SIMULATED[name]
        command = [sys.executable, str(Path(__file__).resolve().with_name("service") / "engine.py")]
        engines = Engines(f"{shlex.join(command)} {workload.cache_tokens} {{port}}", 4, options.nodes)
    results = defaultdict(list)
    for seed in range(options.rounds):
        for router in options.routers:
            with start(router, options.venv.resolve(), engines) as urls:
                result = asyncio.run(converse(urls, workload, seed))
            log(f"{name}, {router}: {result.cached_percent:.1f} %, {result.first_token_ms:.0f} ms")
            results[router].append(result)
    return results


def llama_engines(options: argparse.Namespace, directory: Path) -> Engines:
    model = directory / "count.gguf"
    CountingModel(layers=2, width=256).write_gguf(model)
    command = shlex.join([str(options.llama_server.resolve()), "--model", str(model), "--alias", MODEL])
    command += f" --threads 1 --parallel {LLAMA_SLOTS} --ctx-size {2048 * LLAMA_SLOTS} --cache-ram 0 --port {{port}}"
    return Engines(command, 2, min(options.nodes, 2))


def start(router: str, venv: Path, engines: Engines) -> AbstractContextManager[list[str]]:
    policy, gateways = ROUTERS[router]
    if policy in ("prompt", "prefix"):
        return routers.cluster(venv, engines, policy, gateways)
    return routers.smg(engines, policy, gateways)


def find_misses(workload: str, results: dict[str, list[Result]]) -> list[str]:
    """Checks the aims for which the routers have been measured."""
    cached = {router: median(result.cached_percent for result in rounds) for router, rounds in results.items()}
    misses = []
    if workload == "llama":
        if cached.get("prefix", 100) < MIN_LLAMA_PERCENT:
            misses.append(f"less than {MIN_LLAMA_PERCENT} %")
        times = {router: median(result.first_token_ms for result in rounds) for router, rounds in results.items()}
        if times.get("prefix", 0) >= times.get("round robin", math.inf):
            misses.append("the first token comes no sooner than with round robin")
        return misses
    if cached.get("prefix", 100) < cached.get("smg", 0) - MAX_POINTS_BEHIND:
        misses.append(f"more than {MAX_POINTS_BEHIND} points behind smg")
    if cached.get("prefix, two gateways", 100) <= cached.get("smg, two gateways", 0):
        misses.append("not ahead of smg with two gateways")
    return misses


if __name__ == "__main__":
    sys.exit(main())
