"""Counts the wake-ups of each daemon while a deployed pipeline gets no requests.

A wake-up is a voluntary context switch of any thread. All builds run at the same time. Needs Linux.
"""

import argparse
import contextlib
import re
import time
from collections import defaultdict
from collections.abc import Iterator
from pathlib import Path

from figures import log, spread, table
from kit import Cluster, Sandbox, fetch, free_port

SCRIPT = Path(__file__).resolve().parents[1] / "services/echo.py"
SETUPS = ("script", "up", "one member", "three members")
# Keeps the work of the start and of the deployment out of the count.
SETTLING_SECONDS = 15


def main() -> None:
    options = parse_options()
    rates: dict[tuple[str, str], dict[Path, list[float]]] = defaultdict(lambda: defaultdict(list))
    for setup in options.setups:
        with contextlib.ExitStack() as stack:
            builds = {venv: stack.enter_context(serve(venv.resolve(), setup)) for venv in options.venvs}
            time.sleep(SETTLING_SECONDS)
            for _ in range(options.rounds):
                before = {venv: count_wake_ups(daemons) for venv, daemons in builds.items()}
                time.sleep(options.seconds)
                for venv, daemons in builds.items():
                    for name, count in count_wake_ups(daemons).items():
                        rates[setup, name][venv].append((count - before[venv][name]) / options.seconds)
        log(f"{setup}: measured")
    columns = ["Wake-ups a second"] if len(options.venvs) == 1 else [str(venv) for venv in options.venvs]
    rows = ([*key, *(spread(rounds) for rounds in by_build.values())] for key, by_build in rates.items())
    print(table(["Setup", "Process", *columns], rows, labels=2))


def parse_options() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("venvs", nargs="+", type=Path, metavar="VENV", help="environment with a wheel to measure")
    parser.add_argument("--setups", nargs="+", choices=SETUPS, default=list(SETUPS))
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--seconds", type=float, default=5, help="length of a round (%(default)s)")
    return parser.parse_args()


@contextlib.contextmanager
def serve(venv: Path, setup: str) -> Iterator[Sandbox]:
    """Yields the daemons after they have answered one request."""
    with Cluster(members=3 if setup == "three members" else 1, programs=venv / "bin") as cluster:
        if setup == "script":
            port = free_port()
            cluster.spawn("script", "python", SCRIPT, "--address=127.0.0.1", f"--port={port}")
            url = f"http://127.0.0.1:{port}"
        else:
            if setup == "up":
                cluster.up()
            else:
                cluster.start()
            cluster.deploy(SCRIPT)
            url = cluster.url
        cluster.wait_until(lambda: fetch(f"{url}/inference", b"{}").status == 200, "an answer", ignore=(OSError,))
        yield cluster
        cluster.assert_running()


def count_wake_ups(sandbox: Sandbox) -> dict[str, int]:
    counts = dict.fromkeys(sandbox.daemons, 0)
    for name, daemon in sandbox.daemons.items():
        for status in Path(f"/proc/{daemon.pid}/task").glob("*/status"):
            with contextlib.suppress(OSError):  # the thread has ended
                counts[name] += int(re.findall(r"(?m)^voluntary_ctxt_switches:\s+(\d+)", status.read_text())[0])
    return counts


if __name__ == "__main__":
    main()
