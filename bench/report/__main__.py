"""Measures the parts that have no result for the wheel's commit, and writes the report. Exits with 1 if one fails."""

import argparse
import math
import signal
import sys
import tempfile
import time
from pathlib import Path

from . import ROOT, machine, pages, wheel
from .parts import PARTS
from .results import Results

# A part is stopped after this many times its usual duration.
PATIENCE = 3


def main() -> int:
    options = parse_arguments()
    for number in (signal.SIGINT, signal.SIGTERM):  # a shell starts background jobs with SIGINT ignored
        signal.signal(number, signal.default_int_handler)
    commit = wheel.commit(options.venv)
    machine.check_programs()
    origin = (
        f"The figures are from commit `{commit}`, on {machine.describe()}.\nVersions: {wheel.versions(options.venv)}."
    )
    results = Results(ROOT / "target/bench-report" / commit / options.form, origin)
    root = results.directory if options.form == "smoke" else ROOT
    try:
        with tempfile.TemporaryDirectory(prefix="bench-") as directory:
            return int(not measure(results, wheel.install(options.venv, Path(directory)), options))
    except KeyboardInterrupt:
        return 130
    finally:
        if any(map(results.text, PARTS)):
            pages.write(results, root)
            print(f"wrote bench/REPORT.md and README.md in {root}")
        if missing := [name for name in PARTS if not results.text(name)]:
            print(f"run `make bench-report` again for the parts without a result: {' '.join(missing)}")


def measure(results: Results, venvs: dict[str, Path], options: argparse.Namespace) -> bool:
    """Returns whether all parts that were started have succeeded."""
    deadline, has_succeeded = time.monotonic() + 60 * options.minutes, True
    for name in options.parts or [name for name in PARTS if not results.text(name)]:
        part = PARTS[name]
        if time.monotonic() + part.seconds > deadline:
            print(f"{name}: skipped, because it would end after MINUTES={options.minutes:g}", flush=True)
            continue
        if options.form != "smoke":
            machine.wait_until_quiet()
        print(f"{name}: ", end="", flush=True)
        start, timeout = time.monotonic(), part.seconds * PATIENCE
        if not results.measure(name, part.command, getattr(part, options.form), venvs, timeout):
            has_succeeded = False
            print(f"FAILED (see {results.file(name, 'log')}) after ", end="")
        print(f"{time.monotonic() - start:.0f} s", flush=True)
    return has_succeeded


def parse_arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="report", description=__doc__)
    parser.add_argument("venv", type=Path, help="virtual environment with an optimized wheel")
    parser.add_argument("parts", nargs="*", help="measure only these parts, even if they have a result")
    parser.add_argument("--form", choices=["full", "smoke"], default="full", help="`smoke` writes only below target/")
    parser.add_argument("--minutes", type=float, default=math.inf, help="skip parts that would end later")
    options = parser.parse_args()
    if unknown := [name for name in options.parts if name not in PARTS]:
        parser.error(f"there is no part {unknown[0]}: use {', '.join(PARTS)}")
    return options


if __name__ == "__main__":
    sys.exit(main())
