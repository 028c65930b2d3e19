"""Counts the packets, system calls, wake-ups and page faults of one request in each process of a cluster.

All servers run at the same time and get their load in turns, and the log compares their rates. System calls are
counted in a further turn, because strace slows a server down. Packets are those of the whole host.
Needs wrk and strace.
"""

import argparse
import contextlib
import re
import shlex
import signal
import subprocess
import tempfile
from collections import Counter, defaultdict
from dataclasses import dataclass
from pathlib import Path

from figures import log, ratio, spread, table
from run import ROOT, WORKLOADS, RunningServer, ServerError, run_wrk

CONNECTIONS = {"echo": 1, "upload": 8}
PARTS = ("gateway", "agent", "worker")
PROCESS_COUNTERS = ("CPU us", "wake-ups", "preemptions", "page faults")
# Rarer system calls belong to timers, not to requests.
MIN_CALLS_PER_REQUEST = 0.1


@dataclass
class Turn:
    rate: float
    # Increase of each counter per request, by part of the server and name of the counter.
    costs: dict[tuple[str, str], float]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("pythons", nargs="+", metavar="PYTHON", help="interpreter with this project's package")
    parser.add_argument("--mosec", metavar="PYTHON", help="interpreter with MOSEC from PyPI")
    parser.add_argument("--services", nargs="+", choices=WORKLOADS, default=list(CONNECTIONS))
    parser.add_argument("--connections", type=int, help="default: 8 for upload, otherwise 1")
    parser.add_argument("--rounds", type=int, default=15, help="turns of one second for each server")
    options = parser.parse_args()
    commands = {"MOSEC": [options.mosec]} if options.mosec else {}
    commands |= {python: [python, str(ROOT / "bench/support/cluster.py")] for python in options.pythons}
    for service in options.services:
        compare(commands, service, options.connections or CONNECTIONS.get(service, 1), options.rounds)


def compare(commands: dict[str, list[str]], service: str, connections: int, rounds: int) -> None:
    with contextlib.ExitStack() as stack:
        servers = {}
        for name, command in commands.items():
            server = RunningServer(shlex.join([*command, "{script}", "--port", "{port}"]), WORKLOADS[service])
            servers[name] = stack.enter_context(server)
            server.wait_until_ready()
            server.check_responses()
        turns = defaultdict(list)
        for _ in range(rounds):
            for name, server in servers.items():
                turns[name].append(measure(server, connections))
        calls = {name: count_calls(server, connections) for name, server in servers.items()}
    print(f"### {service}, connections: {connections}\n")
    log_servers(turns)
    print_processes(turns, calls)


def send_load(server: RunningServer, connections: int) -> dict[str, float]:
    result = run_wrk(server, connections, seconds=1)
    if result["bad_status"] or result["broken"] or not result["requests"]:
        raise ServerError(f"requests have failed: {result}")
    return result


def measure(server: RunningServer, connections: int) -> Turn:
    before = read_counters(server)
    result = send_load(server, connections)
    costs = {key: (value - before[key]) / result["requests"] for key, value in read_counters(server).items()}
    return Turn(result["requests"] / result["micros"] * 1e6, costs)


def read_counters(server: RunningServer) -> Counter[tuple[str, str]]:
    counters: Counter[tuple[str, str]] = Counter()
    for pid, part, cpu in server.processes():
        counters[part, "CPU us"] += round(cpu * 1e6)
        for thread in Path(f"/proc/{pid}/task").glob("*"):
            with contextlib.suppress(OSError):  # the thread has ended
                voluntary, forced = re.findall(r"ctxt_switches:\s+(\d+)", (thread / "status").read_text())
                counters[part, "wake-ups"] += int(voluntary)
                counters[part, "preemptions"] += int(forced)
                # Field 10 of proc(5).
                counters[part, "page faults"] += int((thread / "stat").read_text().rpartition(")")[2].split()[7])
    lines = [line.split() for line in Path("/proc/net/snmp").read_text().splitlines()]
    for protocol, field in [("UDP", "OutDatagrams"), ("TCP", "OutSegs")]:
        names, values = (line for line in lines if line[0].upper() == f"{protocol}:")
        counters["host", protocol] = int(values[names.index(field)])
    return counters


def count_calls(server: RunningServer, connections: int) -> dict[str, dict[str, float]]:
    """Returns the system calls per request, by part of the server and name of the call."""
    with tempfile.TemporaryDirectory() as directory:
        with contextlib.ExitStack() as stack:
            for part in PARTS:
                if targets := [f"--attach={process.pid}" for process in server.processes() if process.part == part]:
                    command = ["strace", "-fc", "--summary-columns=name,calls", "-o", f"{directory}/{part}", *targets]
                    strace = stack.enter_context(subprocess.Popen(command, stderr=subprocess.PIPE, text=True))
                    stack.callback(strace.send_signal, signal.SIGINT)
                    if strace.stderr and "attached" not in (line := strace.stderr.readline()):
                        raise ServerError(f"cannot trace the {part}, which may need root: {line}")
            requests = send_load(server, connections)["requests"]
        return {
            path.name: {name: int(n) / requests for name, n in re.findall(r"(?m)^(\w+) +(\d+)$", path.read_text())}
            for path in Path(directory).iterdir()
        }


def log_servers(turns: dict[str, list[Turn]]) -> None:
    first = [turn.rate for turn in next(iter(turns.values()))]
    for name, own in turns.items():
        rates = [turn.rate for turn in own]
        log(f"{name}: {spread(rates)} requests/s, ratio {ratio(rates, first)}")
        log("  packets:", *(f"{protocol} {format_cost(own, 'host', protocol)}" for protocol in ("UDP", "TCP")))


def print_processes(turns: dict[str, list[Turn]], calls: dict[str, dict[str, dict[str, float]]]) -> None:
    rows = []
    for name, own in turns.items():
        for part in filter(calls[name].__contains__, PARTS):
            counts = sorted(calls[name][part].items(), key=lambda item: -item[1])
            log(name, part, {counter: format_cost(own, part, counter) for counter in PROCESS_COUNTERS})
            log(" ", ", ".join(f"{call} {count:.1f}" for call, count in counts if count >= MIN_CALLS_PER_REQUEST))
            costs = (format_cost(own, part, counter) for counter in ("wake-ups", "page faults"))
            rows.append([name, part, *costs, f"{calls[name][part]['total']:.1f}"])
    print(table(["Server", "Process", "Wake-ups", "Page faults", "System calls, one round"], rows, labels=2))


def format_cost(turns: list[Turn], part: str, counter: str) -> str:
    return spread((turn.costs[part, counter] for turn in turns), ",.1f")


if __name__ == "__main__":
    main()
