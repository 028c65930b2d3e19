"""Measures the rate of four replicas with `affinity`, for one busy tenant and in a flood of 40 tenants.

Exits with 1 if a case keeps less than 80 % of its usual rate, or fails more than two requests of another key.
"""

import argparse
import contextlib
import json
import os
import random
import sys
import tempfile
import time
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

from kit import Cluster, Load, Service, fetch

SCRIPT = Path(__file__).with_name("service.py")
KINDS = {"Single": {}, "Batches": {"max_batch_size": 8}, "Concurrent": {"max_concurrency": 4}, "Stream": {}}
TENANTS = [f"tenant-{number}" for number in range(40)]
AFFINITY = "header:x-tenant"
SECONDS = 6

# Sends the request of a tenant with a key, and returns the status.
Send = Callable[[str, str], int]


@contextlib.contextmanager
def serve(setup: str, kind: str, timeout: str, **stage: Any) -> Iterator[Send]:
    os.environ["STAGE"] = json.dumps({"kind": kind, **KINDS[kind], **stage})
    keys = {name: name * 8 for name in ("flood", "other")}

    def send(tenant: str, key: str) -> int:
        headers = {"x-tenant": tenant, "x-api-key": keys[key]}
        return fetch(f"{random.choice(urls)}/inference", json.dumps(tenant).encode(), headers).status

    with contextlib.ExitStack() as stack:
        if setup == "cluster":
            cluster = stack.enter_context(Cluster())
            cluster.start(agents=2, gateways=2)
            keys = {name: cluster.mosectl("key", "create", f"--name={name}").strip() for name in keys}
            cluster.deploy(SCRIPT, "--", f"--timeout={timeout}")
            urls = cluster.urls
        else:
            directory = Path(stack.enter_context(tempfile.TemporaryDirectory()))
            env = {"MOSEC_KEYS": ",".join(f"{key} name={name}" for name, key in keys.items())}
            urls = [stack.enter_context(Service(directory, SCRIPT, f"--timeout={timeout}", env=env)).url]
        yield send


def rate(send: Send, clients: int, tenants: Sequence[str], warm_up: float = 2) -> float:
    """Returns the successful responses per second."""
    statuses: list[int] = []
    with Load(*[lambda: statuses.append(send(random.choice(tenants), "flood"))] * clients, pause=0):
        time.sleep(warm_up)
        statuses.clear()
        start = time.monotonic()
        time.sleep(SECONDS)
        return statuses.count(200) / (time.monotonic() - start)


def one_tenant(setup: str, kind: str) -> tuple[float, float, int]:
    """Returns the rates without and with affinity. There is no other key that could fail."""
    rates = []
    for affinity in (None, AFFINITY):
        with serve(setup, kind, "60s", args={"work": 0.1, "load": 0}, affinity=affinity) as send:
            rates.append(rate(send, 64, ["busy"]))
    return rates[0], rates[1], 0


def flood(setup: str, kind: str) -> tuple[float, float, int]:
    """Returns the rates with 16 and with 800 clients, and the failed requests of another key."""
    with serve(setup, kind, "3s", args={"work": 0.02, "load": 1}, affinity=AFFINITY) as send:
        with ThreadPoolExecutor(3) as threads:
            list(threads.map(lambda tenant: send(tenant, "other"), TENANTS * 2))
        usual = rate(send, 16, TENANTS)
        statuses: list[int] = []
        with Load(lambda: statuses.append(send(random.choice(TENANTS), "other"))):
            flooded = rate(send, 800, TENANTS, warm_up=10)
    return usual, flooded, len(statuses) - statuses.count(200)


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--setups", nargs="+", choices=["script", "cluster"], default=["script", "cluster"])
    parser.add_argument("--kinds", nargs="+", choices=KINDS, default=list(KINDS))
    options = parser.parse_args()
    print("| Case | Setup | Worker | Usual requests/s | Requests/s | Failures of another key |")
    print("|---|---|---|--:|--:|--:|")
    has_failed = False
    for setup in options.setups:
        for kind in options.kinds:
            # A load would block the event loop of `Concurrent`.
            for case in [one_tenant] if kind == "Concurrent" else [one_tenant, flood]:
                usual, found, failures = case(setup, kind)
                print(f"| {case.__name__} | {setup} | {kind} | {usual:.0f} | {found:.0f} | {failures} |", flush=True)
                has_failed |= found < 0.8 * usual or failures > 2
    return int(has_failed)


if __name__ == "__main__":
    sys.exit(main())
