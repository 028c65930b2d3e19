"""Measures how the time and the memory of `mosectl batch` grow with ten times the rows or files."""

import csv
import subprocess
import time
from argparse import Namespace
from pathlib import Path

from common import ENDPOINT, peak_mib, scratch, serve

SIZES = {"rows": 100_000, "files": 2000}
# The size of a small photo. An echo of JSON ignores it.
PADDING = " " * 20_000


def measure(options: Namespace) -> None:
    print("| Input | Seconds | Peak of the command, MiB | Peak of the gateway, MiB |\n|---|--:|--:|--:|")
    for kind, size in SIZES.items():
        small, large = (run(options, kind, int(size * options.scale) * factor) for factor in (1, 10))
        print("| Growth |", *(f"{after / before:.2f}-fold |" for before, after in zip(small, large, strict=True)))


def run(options: Namespace, kind: str, count: int) -> tuple[float, float, float]:
    with scratch() as directory, serve(options, "echo", BATCH_SIZE=256) as service:
        source, output = create_input(directory, kind, count), directory / "results.csv"
        command = [options.venv / "bin/mosectl", "batch", service.url + ENDPOINT, source, output]
        start, memory = time.perf_counter(), 0.0
        with subprocess.Popen(command, stdout=subprocess.DEVNULL) as process:
            while process.poll() is None:
                memory = max(memory, peak_mib(process.pid))
                time.sleep(0.02)
        seconds, gateway = time.perf_counter() - start, peak_mib(service.pid)
        with output.open(encoding="utf-8-sig") as results:
            assert [row["result.id"] for row in csv.DictReader(results)] == [f"{n:07}" for n in range(count)]
    print(f"| {count:,} {kind} | {seconds:.1f} | {memory:.0f} | {gateway:.0f} |", flush=True)
    return seconds, memory, gateway


def create_input(directory: Path, kind: str, count: int) -> Path:
    if kind == "rows":
        path = directory / "rows.csv"
        path.write_text("id,text\n" + "".join(f'{n:07},"Good, but late"\n' for n in range(count)))
    else:
        path = directory / "files"
        path.mkdir()
        for n in range(count):
            (path / f"{n:07}.json").write_text(f'{{"id": "{n:07}"}}{PADDING}')
    return path
