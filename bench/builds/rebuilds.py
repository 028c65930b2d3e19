"""Times the builds that follow an edit, and `pip install .`, for each commit. Compares the commits with the first one.

An edit adds a statement to one function. The builds use Cargo's defaults, so they are incremental.
"""

import argparse
import re
import subprocess
import sys
import tempfile
import time
import tomllib
from dataclasses import dataclass
from pathlib import Path

from clones import create_clone, default_environment, resolve
from figures import log, ratio, spread, table
from installs import cpu_seconds_of_installs


@dataclass(frozen=True)
class Edit:
    name: str
    # The start of the function's signature. It finds the function in each commit, wherever its file is.
    signature: str
    # The names of the unit tests to run. Without them, all tests of the workspace are built, and none runs.
    tests: str | None = None


EDITS = [
    Edit("Rollouts, with their unit tests", "fn next_step(&self) -> Option<Command>", "reconcile::rollout::"),
    Edit("Batching, with its unit tests", "fn latest_start(queue: QueueView", "policy::batch::"),
    Edit("Outliers, with their unit tests", "fn is_to_blame(&self, last_success", "outliers::"),
    Edit("A link, and the build of all tests", "fn max_growth(received_bytes: usize)"),
]


def run(command: list[str], directory: Path) -> str:
    result = subprocess.run(command, cwd=directory, env=default_environment(), capture_output=True, text=True)
    if result.returncode:
        sys.exit(f"`{' '.join(command)}` failed in {directory}:\n{result.stdout}{result.stderr}")
    return result.stdout


def find_file(edit: Edit, clone: Path) -> Path:
    (name,) = run(
        ["git", "grep", "--files-with-matches", "--fixed-strings", edit.signature, "--", "*.rs"], clone
    ).split()
    return clone / name


def command_after(edit: Edit, clone: Path) -> list[str]:
    if edit.tests is None:
        return ["cargo", "nextest", "run", "--workspace", "--no-run"]
    manifests = (directory / "Cargo.toml" for directory in find_file(edit, clone).parents)
    manifest = next(manifest for manifest in manifests if manifest.exists())
    package = tomllib.loads(manifest.read_text())["package"]["name"]
    return ["cargo", "nextest", "run", "--package", package, "--lib", "--profile", "quick", edit.tests]


def seconds_after(edit: Edit, clone: Path) -> float:
    """Brings the build up to date, edits the function, and returns the seconds of the next build."""
    command = command_after(edit, clone)
    run(command, clone)
    path = find_file(edit, clone)
    start_of_body = re.compile(re.escape(edit.signature) + r"[^{]*\{")
    statement = f" std::hint::black_box({time.time_ns()}_u64);"
    path.write_text(start_of_body.sub(lambda match: match[0] + statement, path.read_text(), count=1))
    start = time.monotonic()
    run(command, clone)
    return time.monotonic() - start


def row(name: str, rounds: list[list[float]]) -> list[str]:
    first, *others = zip(*rounds, strict=True)
    cells = [name, spread(first, ".1f"), *(f"{spread(values, '.1f')}; {ratio(values, first)}" for values in others)]
    log(*cells)
    return cells


def measure(directory: Path, options: argparse.Namespace) -> list[list[str]]:
    clones = [directory / commit for commit in options.commits]
    for commit, clone in zip(options.commits, clones, strict=True):
        if not clone.exists():
            create_clone(commit, clone)
        run(["cargo", "fetch", "--locked"], clone)
    rows = []
    if options.only != "install":
        for edit in EDITS:
            rounds = [[seconds_after(edit, clone) for clone in clones] for _ in range(options.rounds)]
            rows.append(row(edit.name, rounds))
    if options.only != "edits":
        rows.append(row("CPU time of `pip install .`", [cpu_seconds_of_installs(clones)]))
    return rows


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("commits", metavar="COMMIT", nargs="+", type=resolve)
    parser.add_argument(
        "--rounds", type=int, choices=range(1, 10), default=3, help="repetitions of each edit, in turns"
    )
    parser.add_argument("--only", choices=["edits", "install"])
    parser.add_argument("--directory", type=Path, help="keep the clones and their builds here")
    options = parser.parse_args()
    with tempfile.TemporaryDirectory(prefix="mosec-") as temporary:
        rows = measure(options.directory or Path(temporary), options)
    print(table(["Seconds; ratio", *(f"`{commit}`" for commit in options.commits)], rows))


if __name__ == "__main__":
    main()
