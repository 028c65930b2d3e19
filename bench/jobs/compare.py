"""Measures jobs and bulk work. See ../REPORT.md."""

import argparse
import signal
from pathlib import Path

import distant
import empty
import growth
import inputs
import listing
import model

PARTS = {
    "growth": growth.measure,
    "inputs": inputs.measure,
    "model": model.measure,
    "empty": empty.measure,
    "distant": distant.measure,
    "list": listing.measure,
}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("venv", type=Path, help="virtual environment with the wheel to measure")
    parser.add_argument(
        "--parts", nargs="+", choices=list(PARTS), default=[part for part in PARTS if part != "distant"]
    )
    parser.add_argument(
        "--models", type=Path, default="target/models-venv", help="environment with the model's libraries"
    )
    parser.add_argument("--job-store", help="URL of an empty PostgreSQL database, instead of SQLite")
    parser.add_argument("--scale", type=float, default=1, help="factor for all numbers of lines and jobs")
    parser.add_argument(
        "--rounds", type=int, default=3, help="rounds of the parts `growth`, `model`, `empty` and `list`"
    )
    options = parser.parse_args()
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # stops the servers, too
    for part in options.parts:
        print(f"\n## {part}\n", flush=True)
        PARTS[part](options)


if __name__ == "__main__":
    main()
