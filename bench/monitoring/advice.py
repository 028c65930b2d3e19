"""Plants problems in pipelines, follows the advice of `mosectl status`, and measures the effect with wrk.

Fails if the advice is wrong or does not help, or if the rate or median of a healthy pipeline differs from that of wrk
by more than 10 %. The p99 is only shown, because it depends on a few requests, and wrk measures for longer.
"""

import argparse
import json
import os
import shlex
import socket
import subprocess
import sys
import time
from pathlib import Path
from typing import Any, NamedTuple

from figures import spread, table

ROOT = Path(__file__).resolve().parents[2]
sys.path.append(str(ROOT / "tests/support"))
import kit  # noqa: E402

# The status covers five seconds, and its reports are up to one second old.
SECONDS = 7
# Further rounds, which only give the range of a rate.
EXTRA_SECONDS = (2, 2)
MIN_GAIN = 1.5
TOLERANCE = 0.1


class Case(NamedTuple):
    clients: int
    stages: list[dict[str, Any]]
    #: The stage and the setting that the advice has to name.
    expected: tuple[str, str] | None


def stage(name: str, millis: float, **settings: object) -> dict[str, Any]:
    return {"name": name, "worker": "timed:Model", "args": {"millis": millis}, **settings}


CASES = {
    "few-replicas": Case(16, [stage("decode", 1), stage("model", 10)], ("model", "replicas")),
    "small-batches": Case(32, [stage("model", 20, max_batch_size=2)], ("model", "max_batch_size")),
    "slow-first-stage": Case(16, [stage("decode", 20), stage("model", 10, max_batch_size=8)], ("decode", "replicas")),
    "long-window": Case(4, [stage("model", 10, max_batch_size=32, max_wait="200ms")], ("model", "batching")),
    "healthy": Case(2, [stage("model", 10, replicas=4)], None),
}


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--only", choices=CASES)
    only = parser.parse_args().only
    with kit.Cluster() as cluster:
        with socket.create_server(("127.0.0.1", 0)) as probe:  # post.lua connects to this address
            cluster.addresses["gateway-1"] = f"127.0.0.1:{probe.getsockname()[1]}"
        cluster.start(agents=2)
        rows: list[list[str]] = []
        failed = [name for name, case in CASES.items() if only in (None, name) and not run(cluster, name, case, rows)]
    print(table(["Pipeline", "Advice", "Requests/s before", "After"], rows, labels=2))
    print(f"\nfailed: {', '.join(failed) or 'none'}", file=sys.stderr)
    return bool(failed)


def run(cluster: kit.Cluster, name: str, case: Case, rows: list[list[str]]) -> bool:
    """Adds the case to `rows`, and returns whether the advice was right."""

    def rates(first: dict[str, float]) -> str:
        others = [measure(cluster, name, case.clients, seconds)[0] for seconds in EXTRA_SECONDS]
        return spread(each["rate"] for each in [first, *others])

    print(f"\n{name}, {case.clients} clients", file=sys.stderr)
    deploy(cluster, name, case.stages)
    before, status = measure(cluster, name, case.clients)
    rates_before = rates(before)
    if not (advice := status["advice"]):
        rows.append([name, "none", rates_before, ""])
        error = max(abs(status["load"][key] / before[key] - 1) for key in ["rate", "p50_ms"])
        return not case.expected and error <= TOLERANCE
    print(f"  {advice['problem']}\n  {advice['remedy']} {advice['command'] or ''}", file=sys.stderr)
    if (advice["stage"], advice["setting"]) != case.expected:
        return False
    if advice["command"]:
        cluster.mosectl(*shlex.split(advice["command"])[1:])
    else:
        change = {advice["setting"]: int(advice["value"]) if advice["value"].isdigit() else advice["value"]}
        deploy(cluster, name, [each | change if each["name"] == advice["stage"] else each for each in case.stages])
    after, _ = measure(cluster, name, case.clients)
    remedy = f"`{advice['setting']}: {advice['value']}` for `{advice['stage']}`"
    rows.append([name, remedy, rates_before, rates(after)])
    return after["rate"] >= MIN_GAIN * before["rate"] and after["p50_ms"] <= before["p50_ms"] / MIN_GAIN


def deploy(cluster: kit.Cluster, name: str, stages: list[dict[str, Any]]) -> None:
    routes = [{"path": f"/{name}", "stages": [each["name"] for each in stages]}]
    manifest = {"pipeline": name, "source": ROOT / "tests/support/services", "stages": stages, "routes": routes}
    cluster.deploy(manifest | {"rollout": {"min_healthy_time": "0s"}})


def measure(cluster: kit.Cluster, name: str, clients: int, seconds: int = SECONDS) -> tuple[dict[str, float], Any]:
    """Returns the figures of wrk, and the status of the pipeline shortly before wrk ends."""
    request = cluster.directory / "request"
    request.write_text("1")
    script = ROOT / "bench/support/post.lua"
    command = ["wrk", "-t1", f"-c{clients}", f"-d{seconds}s", f"-s{script}", f"{cluster.url}/{name}"]
    with subprocess.Popen(command, stdout=subprocess.PIPE, env=os.environ | {"REQUEST_FILE": str(request)}) as wrk:
        time.sleep(seconds - 0.3)
        status = cluster.json("status", name)["pipelines"][-1]
        result = json.loads(wrk.communicate()[0].partition(b"RESULT ")[2])
    assert result["bad_status"] == result["broken"] == 0, result
    rate = result["requests"] / result["micros"] * 1e6
    figures = {"rate": rate, "p50_ms": result["p50"] / 1000, "p99_ms": result["p99"] / 1000}
    for source, load in [("wrk", figures), ("status", status["load"])]:
        latencies = f"p50 {load['p50_ms']:5.1f} ms  p99 {load['p99_ms']:5.1f} ms"
        print(f"  {source:6} {load['rate']:6.1f}/s  {latencies}", file=sys.stderr)
    return figures, status


if __name__ == "__main__":
    sys.exit(main())
