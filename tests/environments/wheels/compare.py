"""Compares the speed of two wheels in one interleaved run, with the services and the method of bench/support/run.py."""

import argparse
import shlex
import shutil
import sys
import tempfile
from pathlib import Path

from install import install
from run import ROOT, WORKLOADS, RunningServer, Samples, format_table, measure, run_wrk

# Connections by service. Small requests depend on the allocator, and large ones on copying and, in a cluster, on TLS.
LOADS = {"echo": 64, "transfer": 8, "events": 16}
MODES = {"standalone": "{script}", "on a cluster": shlex.quote(str(ROOT / "bench/support/cluster.py")) + " {script}"}


def compare(commands: dict[str, str], service: str, rounds: int, seconds: float) -> str:
    samples: Samples = {}
    connections = LOADS[service]
    for number in range(rounds):
        for name in list(commands)[:: -1 if number % 2 else 1]:
            with RunningServer(commands[name], WORKLOADS[service]) as server:
                server.wait_until_ready()
                server.check_responses()
                run_wrk(server, connections, 1)
                sample = measure(server, connections, seconds)
            print(f"round {number + 1} {service} {name}: {sample}", file=sys.stderr)
            samples.setdefault((service, connections, name), []).append(sample)
    return str(format_table(samples, service))


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("local", type=Path, help="wheel of `make wheel`")
    parser.add_argument("release", type=Path, help="wheel of `make release`")
    parser.add_argument("--services", nargs="+", choices=LOADS, default=list(LOADS))
    parser.add_argument("--rounds", type=int, default=6)
    parser.add_argument("--seconds", type=float, default=3.0)
    options = parser.parse_args()
    if shutil.which("wrk") is None:
        parser.error("wrk is not installed (Debian: apt-get install wrk)")
    with tempfile.TemporaryDirectory() as directory:
        pythons = {name: install(getattr(options, name), Path(directory, name)) for name in ("local", "release")}
        for service in options.services:
            for mode, arguments in MODES.items():
                commands = {
                    name: f"{shlex.quote(str(python))} {arguments} --port {{port}}" for name, python in pythons.items()
                }
                table = compare(commands, service, options.rounds, options.seconds)
                print(f"### {service}, {mode}\n\n{table}\n", flush=True)


if __name__ == "__main__":
    main()
