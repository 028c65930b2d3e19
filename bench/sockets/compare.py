"""Holds WebSockets that each send a message a second to a model, and compares this project with FastAPI."""

import argparse
import asyncio
import contextlib
import gc
import json
import random
import resource
import statistics
import sys
import tempfile
import time
import zlib
from pathlib import Path
from typing import NamedTuple

import psutil
from figures import log, spread, table
from kit import ROOT, TIMEOUT, Cluster, fetch, free_address
from report import wheel
from websockets.asyncio.client import ClientConnection, connect

SERVICE = Path(__file__).resolve().with_name("service")
OURS = ("script", "cluster")
SERVERS = (*OURS, "fastapi-batched", "fastapi-plain", "bare")
UVICORN = "--loop=uvloop --http=httptools --ws=websockets-sansio --ws-per-message-deflate=false --log-level=warning"
WARM_UP_SECONDS = 2
# The memory is sampled before the first period and after each one.
PERIODS = 5
# The columns, with the format of each.
STYLES = {"Answers/s": ",.0f", "p99, ms": ",.1f", "CPU, µs/answer": ",.0f", "Peak memory, MiB": ",.0f"}


class Answer(NamedTuple):
    at: float
    latency: float
    batch: int


class Usage(NamedTuple):
    at: float
    #: By process.
    cpu_seconds: list[float]
    mib: float


def start(cluster: Cluster, server: str, fastapi: Path) -> str:
    """Returns the URL of the WebSocket."""
    address = cluster.addresses["gateway-1"] if server == "cluster" else free_address()
    host, port = address.split(":")
    if server == "cluster":
        cluster.start()
        cluster.deploy(SERVICE / "totals.py")
    elif server == "script":
        cluster.spawn(server, "python", SERVICE / "totals.py", f"--address={host}", f"--port={port}")
    elif server == "bare":
        cluster.spawn(
            server, sys.executable, SERVICE / "bare_totals.py", address, env={"PYTHONPATH": ROOT / "bench/support"}
        )
    else:
        flags = (f"--app-dir={SERVICE}", f"--host={host}", f"--port={port}", *UVICORN.split())
        cluster.spawn(server, fastapi.absolute() / "bin/python", "-m", "uvicorn", "fastapi_totals:app", *flags)
    page = "docs" if server.startswith("fastapi") else "healthz"
    cluster.wait_until(lambda: fetch(f"http://{address}/{page}").status == 200, server, ignore=(OSError,))
    return f"ws://{address}/{'plain' if server == 'fastapi-plain' else 'batched'}"


def read_usage(processes: list[psutil.Process]) -> Usage:
    at, seconds = time.monotonic(), [sum(process.cpu_times()[:2]) for process in processes]
    return Usage(at, seconds, sum(process.memory_full_info().pss for process in processes) / 2**20)


async def talk(socket: ClientConnection, seed: int, size: int, begin: float, end: float) -> list[Answer]:
    source, total, answers = random.Random(seed), 0, []
    due = begin + source.random()
    while max(due, now := time.monotonic()) < end:
        await asyncio.sleep(due - now)
        message = source.randbytes(size)
        total += zlib.crc32(message)
        # If the previous answer has delayed this message, that time counts too.
        sent = due if now > due else time.monotonic()
        await socket.send(message)
        answer = json.loads(await socket.recv())
        assert answer["total"] == total, f"connection {seed} expected the total {total}, and got {answer}"
        answers.append(Answer(now := time.monotonic(), now - sent, answer["batch"]))
        due += 1
    return answers


async def measure(url: str, connections: int, size: int, seconds: float) -> list[float]:
    """Returns a figure for each column. The server consists of all descendants of this process."""
    processes = psutil.Process().children(recursive=True)
    idle = read_usage(processes)
    async with asyncio.timeout(seconds + TIMEOUT), contextlib.AsyncExitStack() as stack:
        # Like browsers, the clients send no pings.
        clients = (connect(url, compression=None, ping_interval=None, proxy=None) for _ in range(connections))
        sockets = [await stack.enter_async_context(client) for client in clients]
        begin, usage = time.monotonic(), []
        end = begin + WARM_UP_SECONDS + seconds
        talks = asyncio.gather(*(talk(socket, seed, size, begin, end) for seed, socket in enumerate(sockets)))
        for remaining in range(PERIODS, -1, -1):
            await asyncio.sleep(end - seconds * remaining / PERIODS - time.monotonic())
            usage.append(await asyncio.to_thread(read_usage, processes))
        first, last = usage[0], usage[-1]
        answers = [answer for each in await talks for answer in each if first.at <= answer.at < last.at]
    percentiles = statistics.quantiles((1000 * answer.latency for answer in answers), n=100)
    batch = statistics.harmonic_mean([answer.batch for answer in answers])
    log(
        f"  batch {batch:.1f}, p50 {percentiles[49]:.1f} ms, MiB from idle on:",
        *(round(each.mib) for each in [idle, *usage]),
    )
    costs = [(new - old) / len(answers) * 1e6 for old, new in zip(first.cpu_seconds, last.cpu_seconds, strict=True)]
    log("  µs by process:", *(f"{each.name()} {cost:.0f}" for each, cost in zip(processes, costs, strict=True) if cost))
    return [len(answers) / (last.at - first.at), percentiles[98], sum(costs), max(each.mib for each in usage)]


def compare(builds: dict[Path, Path], milliseconds: float, args: argparse.Namespace) -> None:
    """Prints a table. `builds`: the directory with the programs of each environment."""
    cases = [(server, venv) for server in args.servers for venv in list(builds)[: None if server in OURS else 1]]
    rounds: dict[str, list[list[float]]] = {}
    for server, venv in cases * args.rounds:
        name = f"{server}, {venv}" if server in OURS and len(builds) > 1 else server
        log(f"{name}, model of {milliseconds:g} ms")
        with Cluster(programs=builds[venv], env={"MODEL_MS": milliseconds, "CONNECTIONS": args.connections}) as cluster:
            url = start(cluster, server, args.fastapi)
            rounds.setdefault(name, []).append(asyncio.run(measure(url, args.connections, args.bytes, args.seconds)))
        gc.collect()
    rows = ([name, *map(spread, zip(*values, strict=True), STYLES.values())] for name, values in rounds.items())
    print(table([f"Model of {milliseconds:g} ms", *STYLES], rows), flush=True)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("venvs", nargs="+", type=Path, metavar="VENV", help="environment with a wheel to measure")
    parser.add_argument("--fastapi", type=Path, default=ROOT / "target/reference-venv", help="its environment")
    parser.add_argument("--servers", nargs="+", choices=SERVERS, default=SERVERS)
    parser.add_argument("--connections", type=int, default=1000)
    parser.add_argument("--bytes", type=int, default=4000, help="size of a message")
    parser.add_argument("--model-ms", type=float, nargs="+", default=[10, 0], help="times of a batch")
    parser.add_argument("--seconds", type=float, default=120, help="duration of each round")
    parser.add_argument("--rounds", type=int, default=1)
    args = parser.parse_args()
    _, max_files = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (max_files, max_files))
    gc.disable()  # pauses of the client would count as latency
    with tempfile.TemporaryDirectory() as directory:
        # A worker needs wsproto, which the environment of the tests has.
        builds = {
            venv: wheel.combine(venv, Path(directory, str(number)), ".venv") / "bin"
            for number, venv in enumerate(args.venvs)
        }
        for milliseconds in args.model_ms:
            compare(builds, milliseconds, args)
    print(f"All {args.connections:,} connections stayed open, and all answers were correct.")
    print(f"Messages had {args.bytes:,} bytes, and each round took {args.seconds:g} s.")


if __name__ == "__main__":
    main()
