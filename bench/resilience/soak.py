"""Shows the memory of each daemon during random operations, kills and pauses under a light load.

Exits with 1 if a response is wrong, an operation fails, a daemon exits, or the cluster is unhealthy at the end.
"""

import argparse
import os
import shutil
import subprocess
import sys
import time
from collections import Counter
from collections.abc import Callable, Sequence
from functools import partial
from pathlib import Path
from random import Random

from checks import CORRECT, WRONG, check_stream, check_unary
from kit import Cluster, Load
from memory import Memory
from operations import DAEMONS, Operations
from pipelines import MODELS

# Seconds between operations. Most of the CPU time goes to the workers that they start.
REST = 3


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("environment", type=Path, help="virtual environment with the wheel to measure")
    parser.add_argument("--minutes", type=float, default=30)
    parser.add_argument("--seed", type=int, default=1, help="selects the operations, but not their timing")
    parser.add_argument("--logs", type=Path, default=Path("target/soak"), help="directory for the logs of the daemons")
    options = parser.parse_args()
    options.logs.mkdir(parents=True, exist_ok=True)
    start = time.monotonic()
    with Cluster(DAEMONS["member"], programs=options.environment.resolve() / "bin") as cluster:
        log(f"seed {options.seed}, directory {cluster.directory}")
        soak = Soak(cluster, options.seed, 60 * options.minutes)
        try:
            soak.run()
        finally:
            soak.report()
            for file in cluster.directory.glob("*.log"):
                shutil.copy(file, options.logs)
    print(f"\nCores, without the workers of killed agents: {sum(os.times()[:4]) / (time.monotonic() - start):.2f}")
    return int(soak.has_failed())


class Soak:
    def __init__(self, cluster: Cluster, seed: int, seconds: float) -> None:
        self._cluster = cluster
        self._seconds = seconds
        self._random = Random(seed)
        self._operations = Operations(cluster, seed)
        self._memory = Memory()
        #: Names of the operations that have begun.
        self._history: list[str] = []
        self._failed_operations: Counter[str] = Counter()
        #: For each request: its kind, its outcome and, if it failed, the operations of that time.
        self._outcomes: list[tuple[str, str, str]] = []

    def run(self) -> None:
        self._operations.start_cluster()
        start = time.monotonic()
        urls = self._cluster.urls
        with (
            Load(partial(self._sample_memory, start), pause=1),
            Load(*(partial(client, url) for client in (self._call, self._stream) for url in urls), pause=0.2),
            Load(*(partial(self._call_model, url) for url in urls), pause=10),
        ):
            while time.monotonic() < start + self._seconds:
                self._operate()
                time.sleep(REST)
                self._cluster.assert_running()
        self._cluster.wait_until(
            lambda: self._cluster.mosectl("status", "--exit-code"), "a healthy cluster", ignore=(AssertionError,)
        )

    def has_failed(self) -> bool:
        return bool(self._failed_operations) or any(outcome == WRONG for _, outcome, _ in self._outcomes)

    def report(self) -> None:
        print(self._memory.table(self._seconds))
        print("\n| Request | Outcome | During | Count |\n|---|---|---|--:|")
        for row, count in sorted(Counter(self._outcomes).items()):
            print(f"| {' | '.join(row)} | {count:,} |")
        print("\n| Operation | Count | Failed |\n|---|--:|--:|")
        for name, count in sorted(Counter(self._history).items()):
            print(f"| {name} | {count} | {self._failed_operations[name]} |")

    def _operate(self) -> None:
        name, operation = self._operations.choose()
        self._history.append(name)
        log(name)
        try:
            operation()
        except (AssertionError, subprocess.TimeoutExpired) as error:
            self._failed_operations[name] += 1
            log(f"  FAILED: {error}")

    def _sample_memory(self, start: float) -> None:
        for name, daemon in list(self._cluster.daemons.items()):
            self._memory.sample(name, daemon.pid, time.monotonic() - start)

    def _call(self, url: str) -> None:
        pipeline, stages = self._random.choice([("chain", 2), ("secret", 1)])
        self._record("unary", url, partial(check_unary, url, pipeline, stages, 2 ** self._random.randint(5, 17)))

    def _stream(self, url: str) -> None:
        self._record("stream", url, partial(check_stream, url, self._random.randint(1, 40)))

    def _call_model(self, url: str) -> None:
        self._record("on demand", url, partial(check_unary, url, self._random.choice(MODELS)))

    def _record(self, kind: str, url: str, check: Callable[[], str]) -> None:
        first = max(len(self._history) - 1, 0)
        outcome, during = check(), ""
        if outcome != CORRECT:
            during = _suspects(self._history[first:])
            log(f"  {kind} at gateway-{self._cluster.urls.index(url) + 1}: {outcome}")
        self._outcomes.append((kind, outcome, during))


def _suspects(operations: Sequence[str]) -> str:
    """Returns the kills among the operations, or all operations if there was no kill."""
    return ", ".join(sorted({name for name in operations if name.startswith("kill")} or {*operations}))


def log(message: str) -> None:
    """Writes a line with the time in UTC, as the daemons do."""
    sys.stderr.write(f"{time.strftime('%H:%M:%S', time.gmtime())} {message}\n")


if __name__ == "__main__":
    sys.exit(main())
