"""Compares the cluster with MOSEC behind nginx, between two network namespaces with an MTU of 1500 and encryption.

The worker returns the length and the last byte of each body. The servers get their load in turns of one second. Ray
Serve has its turns before the others start, because it uses CPU time while idle.
"""

import argparse
import contextlib
import shlex
import shutil
import signal
import sys
from collections import defaultdict
from functools import partial
from pathlib import Path
from statistics import median

from behind_nginx import KEEP_MEMORY
from figures import ratio, spread, table
from offline import leave_network
from run import MIB, ROOT, RunningServer, Sample, ServerError, Workload, measure, run_wrk

# Bytes of a body, and the number of connections that keeps all servers busy.
SIZES = {"100B": (100, 64), "30kB": (30_000, 16), "100kB": (100_000, 16), "250kB": (250_000, 16), "1MiB": (MIB, 8)}
PEER = "MOSEC behind nginx"
# Neither setting is the best for all loads, so each table shows the faster one.
NGINX_FLAGS = {f"{PEER}, buffered": "", f"{PEER}, streaming": "--stream 256k"}

# Results of each round by size and number of connections, and by server.
Results = dict[tuple[str, int], dict[str, list[Sample]]]


def main() -> None:
    options = parse_arguments()
    leave_network()
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    results: Results = {(size, n): defaultdict(list) for size in options.sizes for n in (SIZES[size][1], 1)}
    if options.ray:
        ray = python(options.ray, ROOT / "bench/hosts/ray_upload.py")
        take_turns({"Ray Serve, one host": ray}, options.rounds, results)
    take_turns(commands(options), options.rounds, results)
    for (size, connections), samples in results.items():
        print(f"### {SIZES[size][0]:,} bytes, connections: {connections}\n\n{format_table(samples)}")


def parse_arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("builds", metavar="VENV", type=Path, nargs="+", help="environment with a wheel of this project")
    parser.add_argument("--mosec", metavar="VENV", type=Path, required=True, help="environment with MOSEC from PyPI")
    parser.add_argument("--ray", metavar="VENV", type=Path, help="environment with Ray Serve")
    parser.add_argument("--sizes", nargs="+", choices=SIZES, default=["100B", "100kB", "1MiB"])
    parser.add_argument("--rounds", type=int, default=7)
    options = parser.parse_args()
    for program in ["wrk", "nginx", "openssl", "unshare", "nsenter", "ip"]:
        if not shutil.which(program):
            parser.error(f"{program} is missing: install it, or add its directory to PATH")
    return options


def python(venv: Path, *arguments: object) -> str:
    return shlex.join(map(str, [venv.absolute() / "bin/python", *arguments, "--port", "{port}"]))


def commands(options: argparse.Namespace) -> dict[str, str]:
    mosec = options.mosec.absolute() / "bin/python"
    nginx = python(options.builds[0], ROOT / "bench/hosts/behind_nginx.py", mosec, "{script}", "--mtu=1500")
    servers = {"MOSEC, one host": f"{shlex.join(KEEP_MEMORY)} {python(options.mosec, '{script}')}"}
    servers |= {name: f"{nginx} {flags}" for name, flags in NGINX_FLAGS.items()}
    for venv in options.builds:
        suffix = f", {venv}" if len(options.builds) > 1 else ""
        cluster = python(venv, ROOT / "bench/support/cluster.py", "{script}", "--mtu=1500")
        servers |= {f"cluster{suffix}": cluster, f"cluster without UDP{suffix}": f"{cluster} --drop-udp"}
    return servers


def request(sizes: list[int], number: int) -> tuple[bytes, object]:
    size = sizes[number % len(sizes)]
    return bytes([number]) * size, [size, number]


def take_turns(commands: dict[str, str], rounds: int, results: Results) -> None:
    """Adds the samples of these servers to `results`. Each round begins with another server."""
    workload = Workload("bench/services/upload.py", (), partial(request, sorted(SIZES[size][0] for size, _ in results)))
    with contextlib.ExitStack() as stack:
        servers = []
        for name, command in commands.items():
            server = stack.enter_context(RunningServer(command, workload))
            server.wait_until_ready()
            server.check_responses()
            run_wrk(server, max(connections for _, connections in results), seconds=1)  # nginx opens its connections
            servers.append((name, server))
        for _ in range(rounds):
            for (size, connections), samples in results.items():
                for name, server in servers:
                    server.request = bytes(SIZES[size][0])
                    sample = measure(server, connections, seconds=1)
                    print(f"{size} {name} c={connections}: {sample}", file=sys.stderr)
                    if sample.failed or not sample.rate:
                        raise ServerError(f"requests to {name} have failed")
                    samples[name].append(sample)
            servers.append(servers.pop(0))


def format_table(samples: dict[str, list[Sample]]) -> str:
    """Formats the medians and ranges. Each ratio compares two turns with the same number."""
    peer = max((samples[name] for name in NGINX_FLAGS), key=lambda turns: median(turn.rate for turn in turns))
    rows = []
    for name, turns in [(PEER, peer), *(row for row in samples.items() if row[0] not in NGINX_FLAGS)]:
        rates = [turn.rate for turn in turns]
        p99, cpu = median(turn.p99 for turn in turns), median(turn.cpu for turn in turns)
        rows.append([name, spread(rates), ratio(rates, (turn.rate for turn in peer)), f"{p99:.2f}", f"{cpu:,.0f}"])
    return table(["server", "requests/s", "ratio", "p99 ms", "CPU us/request"], rows)


if __name__ == "__main__":
    main()
