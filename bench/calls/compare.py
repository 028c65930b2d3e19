"""Compares calls between stages with the handles of Ray Serve, for a chain of three calls and a fan-out of 100.

The chain also runs as three stages without a caller, and as a bare server. Exits with 1 if a server or a request fails.
"""

import argparse
import json
import os
import shlex
import shutil
import signal
import sys
from functools import partial
from pathlib import Path

from offline import leave_network
from patterns import expected
from run import ROOT, Samples, Workload, format_table, run_round

CONNECTIONS = {"chain": (1, 32), "fan-out": (1, 4)}
RAY_FLAGS = {"gRPC": "", "batches": "--batches", "actor-calls": "--actor-calls"}


def main() -> int:
    options = parse_arguments()
    leave_network()
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    samples: Samples = {}
    is_complete = True
    for number in range(options.rounds):
        for pattern in options.patterns:
            loads = CONNECTIONS[pattern]
            workload = Workload("bench/calls/service.py", loads, partial(request, pattern), checks=16)
            servers = commands(options, pattern)
            is_complete &= run_round(samples, number, pattern, workload, loads, servers, options)
    for pattern in options.patterns:
        print(f"### {pattern}\n\n{format_table(samples, pattern)}\n")
    return int(not is_complete or any(sample.failed for rounds in samples.values() for sample in rounds))


def parse_arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("builds", metavar="VENV", type=Path, nargs="+", help="environment with a wheel of this project")
    parser.add_argument("--ray", metavar="VENV", type=Path, help="environment with Ray Serve")
    parser.add_argument("--ray-forms", nargs="+", choices=RAY_FLAGS, default=list(RAY_FLAGS))
    parser.add_argument("--patterns", nargs="+", choices=CONNECTIONS, default=list(CONNECTIONS))
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--seconds", type=int, default=10, help="length of each measurement")
    parser.add_argument("--warm-up", type=int, default=1, help="seconds of load before each measurement")
    options = parser.parse_args()
    pythons = [os.path.realpath(venv / "bin/python") for venv in [options.ray, *options.builds] if venv]
    for program in ["wrk", "nginx", "unshare", "ip", *pythons]:
        if not shutil.which(program):
            parser.error(f"{program} is missing: install it")
    if len(set(pythons)) > 1:
        parser.error(f"the environments use {' and '.join(pythons)}, whose speeds may differ: create all with one")
    return options


def request(pattern: str, number: int) -> tuple[bytes, object]:
    body = {"pattern": pattern, "number": number}
    return json.dumps(body).encode(), expected(body)


def commands(options: argparse.Namespace, pattern: str) -> dict[str, str]:
    def python(venv: Path, *arguments: object) -> str:
        return shlex.join(map(str, [venv.absolute() / "bin/python", *arguments, "--port", "{port}"]))

    servers = {}
    if options.ray:
        ray = python(options.ray, ROOT / "bench/calls/ray_service.py")
        servers = {f"Ray Serve, {form}": f"{ray} {RAY_FLAGS[form]}" for form in options.ray_forms}
    for venv in options.builds:
        suffix = f", {venv}" if len(options.builds) > 1 else ""
        servers[f"embedded{suffix}"] = python(venv, "{script}")
        servers[f"cluster{suffix}"] = python(venv, ROOT / "bench/support/cluster.py", "{script}")
        if pattern == "chain":
            servers[f"embedded, as stages{suffix}"] = python(venv, ROOT / "bench/calls/stages.py")
    if pattern == "chain":
        bare = python(options.builds[0], ROOT / "bench/calls/bare_caller.py")
        servers |= {"bare": bare, "bare, kept connections": f"{bare} --keep-connections"}
    return servers


if __name__ == "__main__":
    sys.exit(main())
