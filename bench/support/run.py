"""Compares servers that run the same workers: throughput, latency, CPU time and memory.

Each round measures all servers one after another, so that other load on the machine affects all of them. wrk sends the
requests over persistent HTTP/1.1 connections on loopback. On a small machine, CPU time is more reliable than
throughput, because wrk uses the same cores as the server. See REPORT.md.
"""

import argparse
import contextlib
import http.client
import json
import os
import re
import shlex
import shutil
import signal
import socket
import statistics
import subprocess
import sys
import tempfile
import time
import urllib.request
from collections import Counter
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import NamedTuple

from figures import spread, table

ROOT = Path(__file__).resolve().parents[2]
MIB = 1 << 20
# Maps a text in a process's command line to the part of the server that the process belongs to. Other processes are
# called `main`.
PARTS = {
    "/mosec-gateway": "gateway",
    "/mosec-node-agent": "agent",
    "/mosec-control-plane": "control plane",
    "/bin/mosec\0": "gateway",  # MOSEC
    "mosec.runner": "worker",
    "multiprocessing.spawn": "worker",  # MOSEC
    "ray::ServeReplica": "worker",
    "nginx\0": "nginx",
    "/haproxy\0": "gateway",  # Ray Serve
}
TICKS_PER_SECOND = os.sysconf("SC_CLK_TCK")
START_TIMEOUT = 300.0
STOP_TIMEOUT = 15.0
MEMORY_INTERVAL = 0.5
# The round of a slow server lasts long enough for about this many requests.
MIN_REQUESTS = 100


def small_object(number: int) -> tuple[bytes, object]:
    value = {"x": number}
    return json.dumps(value).encode(), value


def upload(number: int) -> tuple[bytes, object]:
    return bytes([number]) * MIB, [MIB, number]


def transfer(number: int) -> tuple[bytes, object]:
    body = bytes([number]) * MIB
    return body, body


def stages(number: int) -> tuple[bytes, object]:
    return str(number).encode(), [600_000, number]


def events(number: int) -> tuple[bytes, object]:
    stream = "".join(f"data: {number} {event}\n\n" for event in range(100))
    return str(number).encode(), stream.encode()


def file_type(number: int) -> tuple[bytes, object]:
    files = [("server.py", "python"), ("README.md", "markdown"), ("pipeline.yaml", "yaml")]
    name, expected = files[number % len(files)]
    return (ROOT / "examples/file_type" / name).read_bytes(), expected


@dataclass(frozen=True)
class Workload:
    """A service and its requests."""

    script: str
    # Default numbers of connections.
    connections: tuple[int, ...]
    # Returns the body of a request and the expected result. Both depend on the number of the request, from 0 to 199.
    request: Callable[[int], tuple[bytes, object]]
    # Converts the body of a response to the result.
    decode: Callable[[bytes], object] = json.loads
    path: str = "/inference"
    # Additional measurement with a feature that MOSEC does not have: its name and environment variable.
    variant: tuple[str, str] | None = None
    # Number of different requests whose responses are checked before a measurement.
    checks: int = 200


ADAPTIVE = ("adaptive", "BATCHING=adaptive")
ZERO_COPY = ("zero copy", "ZERO_COPY=1")
WORKLOADS = {
    "echo": Workload("bench/services/echo.py", (1, 16, 64, 256), small_object),
    "batch": Workload("bench/services/batch.py", (16, 64), small_object, variant=ADAPTIVE),
    "upload": Workload("bench/services/upload.py", (1, 8), upload, variant=ZERO_COPY),
    "transfer": Workload("bench/services/transfer.py", (1, 8), transfer, bytes, variant=ZERO_COPY),
    "stages": Workload("bench/services/stages.py", (1, 16), stages, variant=ZERO_COPY),
    "events": Workload("bench/services/events.py", (1, 16), events, bytes),
    "model": Workload(
        "examples/file_type/server.py",
        (1, 16),
        file_type,
        lambda response: json.loads(response)["type"],
        path="/file-type",
    ),
}
# Services that fastapi_server.py also implements.
FASTAPI_SERVICES = ("echo", "upload", "transfer")
# Numbers of connections and servers of `--quick`, by service.
QUICK = {
    "echo": ((1, 16, 64), ("mosec", "embedded", "cluster")),
    "upload": ((8,), ("axum", "embedded", "embedded, zero copy", "cluster", "cluster, zero copy")),
    "transfer": ((8,), ("fastapi", "embedded")),
    "stages": ((16,), ("mosec", "embedded")),
    "events": ((16,), ("embedded", "cluster")),
}


@dataclass
class Sample:
    """Results of one server under one load. Latencies in ms, CPU time in us per request, peak memory in MiB."""

    rate: float
    p50: float
    p99: float
    cpu: float
    cpu_by_part: dict[str, float]
    memory: float
    # Packets that the gateway of a cluster sends to the agent, per request.
    packets: float
    failed: int


# Results of each round by workload, number of connections and server.
Samples = dict[tuple[str, int, str], list[Sample]]


class ServerError(Exception):
    """A server that does not start, or returns wrong responses."""


def main() -> int:
    options = parse_arguments()
    samples: Samples = {}
    has_errors = False
    for number in range(options.rounds):
        for service in options.services:
            workload = WORKLOADS[service]
            loads = options.connections or (QUICK[service][0] if options.quick else workload.connections)
            has_errors |= not run_round(samples, number, service, workload, loads, commands(options, service), options)
        if options.json:
            options.json.write_text(to_json(samples))
    for service in options.services:
        print(f"### {service}\n\n{format_table(samples, service)}\n")
    return 1 if has_errors else 0


def run_round(
    samples: Samples,
    number: int,
    service: str,
    workload: Workload,
    loads: tuple[int, ...],
    servers: dict[str, str],
    options: argparse.Namespace,
) -> bool:
    """Adds samples of each server, and returns whether all servers have worked. Each round begins with another one."""
    is_complete = True
    names = list(servers)
    for name in names[number % len(names) :] + names[: number % len(names)]:
        title = f"round {number + 1} {service} {name}"
        try:
            with RunningServer(servers[name], workload) as server:
                server.wait_until_ready()
                server.check_responses()
                for connections in loads:
                    warm_up = run_wrk(server, connections, options.warm_up)
                    needed = MIN_REQUESTS * warm_up["micros"] / 1e6 / max(1, warm_up["requests"])
                    sample = measure(server, connections, max(options.seconds, needed))
                    samples.setdefault((service, connections, name), []).append(sample)
                    print(f"{title} c={connections}: {sample}", file=sys.stderr)
        except ServerError as error:  # continue, because a run takes long
            is_complete = False
            print(f"{title}: {error}", file=sys.stderr)
    return is_complete


def parse_arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--mosec", metavar="PYTHON", help="Python interpreter with MOSEC from PyPI")
    parser.add_argument("--embedded", metavar="PYTHON", help="Python interpreter with this project's package")
    parser.add_argument(
        "--cluster",
        metavar="COMMAND",
        help="command that serves {script} on {port} with separate processes, until SIGTERM",
    )
    parser.add_argument(
        "--fastapi",
        metavar="PYTHON",
        help=f"Python interpreter with FastAPI and uvicorn, for {', '.join(FASTAPI_SERVICES)}",
    )
    parser.add_argument("--axum", metavar="PROGRAM", help="the program `bench-axum`, for upload")
    parser.add_argument(
        "--mtu",
        nargs="+",
        type=int,
        default=[],
        help="also run the cluster with its agent in another network namespace, connected with this MTU (needs root)",
    )
    parser.add_argument("--quick", action="store_true", help="compare only the most important servers and loads")
    parser.add_argument("--json", metavar="FILE", type=Path, help="write the results of each round to this file")
    parser.add_argument("--services", nargs="+", choices=WORKLOADS, help="default: all")
    parser.add_argument("--connections", nargs="+", type=int, help="default: depends on the service")
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--seconds", type=float, default=5.0)
    parser.add_argument("--warm-up", type=float, default=1.0)
    options = parser.parse_args()
    if not (options.mosec or options.embedded or options.cluster):
        parser.error("at least one of --mosec, --embedded and --cluster is required")
    if options.mtu and not options.cluster:
        parser.error("--mtu requires --cluster")
    if options.services is None:
        options.services = list(QUICK if options.quick else WORKLOADS)
    if options.quick and not QUICK.keys() >= set(options.services):
        parser.error(f"--quick supports only the services {', '.join(QUICK)}")
    if shutil.which("wrk") is None:
        parser.error("wrk is not installed (Debian: apt-get install wrk)")
    return options


def commands(options: argparse.Namespace, service: str) -> dict[str, str]:
    """Returns the commands of the servers to compare, with the placeholders {script} and {port}."""
    servers = {}
    if options.mosec:
        servers["mosec"] = shlex.quote(options.mosec) + " {script} --port {port}"
    if options.axum and service == "upload":
        servers["axum"] = shlex.quote(options.axum) + " {port}"
    if options.fastapi and service in FASTAPI_SERVICES:
        script = str(ROOT / "bench/overhead/fastapi_server.py")
        servers["fastapi"] = shlex.join([options.fastapi, script, service, "--port", "{port}"])
    ours = {}
    if options.embedded:
        ours["embedded"] = shlex.quote(options.embedded) + " {script} --port {port}"
    if options.cluster:
        ours["cluster"] = options.cluster
    servers |= ours
    if variant := WORKLOADS[service].variant:
        name, variable = variant
        servers |= {f"{server}, {name}": f"env {variable} {command}" for server, command in ours.items()}
    servers |= {f"cluster, MTU {mtu}": f"{options.cluster} --mtu {mtu}" for mtu in options.mtu}
    if options.quick:
        return {name: servers[name] for name in QUICK[service][1] if name in servers}
    return servers


class Process(NamedTuple):
    """A process of a server: ID, part of the server, and CPU time in seconds."""

    pid: int
    part: str
    cpu: float


class RunningServer:
    """A running server. Its processes share a session, which identifies them."""

    def __init__(self, command: str, workload: Workload) -> None:
        with socket.create_server(("127.0.0.1", 0)) as probe:
            self.port = probe.getsockname()[1]
        self._command = [part.format(script=ROOT / workload.script, port=self.port) for part in shlex.split(command)]
        self._workload = workload
        self.url = f"http://127.0.0.1:{self.port}{workload.path}"
        # Body of the request that wrk sends, and length of the response. `check_responses` sets the length.
        self.request = workload.request(0)[0]
        self.response_bytes = 0

    def __enter__(self) -> "RunningServer":
        self._log = tempfile.TemporaryFile()
        self._process = subprocess.Popen(
            self._command, stdout=self._log, stderr=subprocess.STDOUT, start_new_session=True
        )
        return self

    def __exit__(self, _kind: object, error: object, _traceback: object) -> None:
        self._stop()
        if isinstance(error, ServerError):
            self._log.seek(0)
            output = self._log.read().decode(errors="replace")[-4000:]
            print(f"end of the log of {shlex.join(self._command)}:\n{output}", file=sys.stderr)
        self._log.close()

    def wait_until_ready(self) -> None:
        deadline = time.monotonic() + START_TIMEOUT
        while True:
            try:
                post(self.url, self.request)
                return
            except (OSError, http.client.HTTPException) as error:
                if self._process.poll() is not None or time.monotonic() > deadline:
                    raise ServerError(f"the server did not start: {error}") from error
            time.sleep(0.05)

    def check_responses(self) -> None:
        """Sends different requests, 16 at a time, and checks that each gets its own response."""

        def check(number: int) -> int:
            body, expected = self._workload.request(number)
            try:
                response = post(self.url, body)
                result = self._workload.decode(response)
            except (OSError, http.client.HTTPException, ValueError) as error:
                raise ServerError(f"request {number} failed: {error!r}") from error
            if result != expected:
                raise ServerError(f"request {number} returned {result!r:.200}, expected {expected!r:.200}")
            return len(response)

        with ThreadPoolExecutor(16) as threads:
            self.response_bytes, *_ = threads.map(check, range(self._workload.checks))

    def cpu_seconds(self) -> Counter[str]:
        """Returns the CPU time in user and system mode by part of the server."""
        seconds: Counter[str] = Counter()
        for process in self.processes():
            seconds[process.part] += process.cpu
        return seconds

    def memory(self) -> float:
        """Returns the memory of all processes in MiB. Shared memory counts once."""
        kib = 0
        for process in self.processes():
            with contextlib.suppress(OSError):  # the process has exited
                text = Path(f"/proc/{process.pid}/smaps_rollup").read_text()
                kib += sum(map(int, re.findall(r"^Pss:\s+(\d+)", text, re.MULTILINE)))
        return kib / 1024

    def packets(self) -> float:
        """Returns the number of packets that the gateway has sent to agents. Servers without a link have sent none."""
        metrics_url = f"http://127.0.0.1:{self.port}/metrics"
        with contextlib.suppress(OSError), urllib.request.urlopen(metrics_url, timeout=10) as response:
            return metric(response.read().decode(), "mosec_link_sent_packets_total")
        return 0

    def processes(self) -> list[Process]:
        return session_processes(self._process.pid)

    def _stop(self) -> None:
        self._process.send_signal(signal.SIGTERM)
        try:
            self._process.wait(STOP_TIMEOUT)
        except subprocess.TimeoutExpired:
            print(f"{shlex.join(self._command)} did not stop in {STOP_TIMEOUT} s", file=sys.stderr)
        for process in self.processes():
            with contextlib.suppress(ProcessLookupError):
                os.kill(process.pid, signal.SIGKILL)
        self._process.wait()


def session_processes(session: int) -> list[Process]:
    """Returns all processes of a session."""
    processes = []
    for directory in Path("/proc").glob("[0-9]*"):
        with contextlib.suppress(OSError):  # the process has exited
            # Skip the process name, because it may contain any character. `fields` starts with field 3 of proc(5).
            fields = (directory / "stat").read_bytes().rpartition(b")")[2].split()
            if int(fields[3]) != session:
                continue
            command = (directory / "cmdline").read_bytes().decode(errors="replace")
            part = next((part for text, part in PARTS.items() if text in command), "main")
            cpu_ticks = int(fields[11]) + int(fields[12])
            processes.append(Process(int(directory.name), part, cpu_ticks / TICKS_PER_SECOND))
    return processes


def post(url: str, body: bytes) -> bytes:
    request = urllib.request.Request(url, body, {"content-type": "application/json"})
    with urllib.request.urlopen(request, timeout=60) as response:
        return response.read()


def metric(text: str, name: str) -> float:
    """Returns the sum of a metric's values over all labels. `text`: the response of `/metrics`."""
    return sum(map(float, re.findall(rf"^{name}(?:{{.*}})? (\S+)$", text, re.MULTILINE)))


def measure(server: RunningServer, connections: int, seconds: float) -> Sample:
    packets = server.packets()
    before = server.cpu_seconds()
    result = run_wrk(server, connections, seconds)
    after = server.cpu_seconds()
    packets = server.packets() - packets
    requests = max(1, result["requests"])
    failed = result["bad_status"] + result["broken"]
    if result["bytes"] < result["requests"] * server.response_bytes:
        failed += result["requests"]  # some responses were incomplete
    cpu_by_part = {part: (after[part] - before[part]) * 1e6 / requests for part in after}
    return Sample(
        rate=(result["requests"] - result["bad_status"]) / (result["micros"] / 1e6),
        p50=result["p50"] / 1e3,
        p99=result["p99"] / 1e3,
        cpu=sum(cpu_by_part.values()),
        cpu_by_part=cpu_by_part,
        memory=result["memory"],
        packets=packets / requests,
        failed=failed,
    )


def run_wrk(server: RunningServer, connections: int, seconds: float, gateways: int = 1) -> dict[str, float]:
    """Returns the results of wrk, and the peak memory of the server meanwhile."""
    command = ["wrk", f"-t{gateways}", f"-c{connections}", f"-d{max(1, round(seconds))}s", "--timeout", "10s"]
    command += ["-s", str(ROOT / "bench/support/post.lua"), server.url]
    with tempfile.NamedTemporaryFile() as request:
        request.write(server.request)
        request.flush()
        env = os.environ | {"REQUEST_FILE": request.name}
        with subprocess.Popen(command, stdout=subprocess.PIPE, text=True, env=env) as wrk:
            memory = server.memory()
            while wrk.poll() is None:
                with contextlib.suppress(subprocess.TimeoutExpired):
                    wrk.wait(MEMORY_INTERVAL)
                memory = max(memory, server.memory())
            output = wrk.communicate()[0]
    for line in output.splitlines():
        if line.startswith("RESULT "):
            return json.loads(line.removeprefix("RESULT ")) | {"memory": memory}
    raise ServerError(f"wrk failed with code {wrk.returncode}: {output}")


def to_json(samples: Samples) -> str:
    """Returns a list with the results of each round."""
    return json.dumps(
        [
            {"service": service, "connections": connections, "server": server} | asdict(sample)
            for (service, connections, server), rounds in samples.items()
            for sample in rounds
        ],
        indent=1,
    )


def format_table(samples: Samples, service: str) -> str:
    """Formats a table for each number of connections. The log and `--json` have the other fields of the samples."""
    rows: dict[int, list[list[str]]] = {}
    notes = []
    for (workload, connections, name), rounds in samples.items():
        if workload != service:
            continue
        rates = spread((sample.rate for sample in rounds), ",.0f" if median(rounds, "rate") >= 100 else ".1f")
        p99, cpu, memory = (median(rounds, field) for field in ("p99", "cpu", "memory"))
        rows.setdefault(connections, []).append([name, rates, f"{p99:.2f}", f"{cpu:,.0f}", f"{memory:,.0f}"])
        if failed := sum(sample.failed for sample in rounds):
            notes.append(f"Failed requests of {name} (connections: {connections}): {failed:,}.\n")
    columns = ["Requests/s", "p99, ms", "CPU, µs/request", "Peak memory, MiB"]
    tables = [table([f"Connections: {load}", *columns], rows[load]) for load in sorted(rows)]
    return "\n".join(tables + notes).rstrip()


def median(samples: list[Sample], field: str) -> float:
    return statistics.median(getattr(sample, field) for sample in samples)


if __name__ == "__main__":
    sys.exit(main())
