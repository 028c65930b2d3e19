"""Run the examples and black-box tests of a release, unchanged, against the installed wheel."""

import argparse
import importlib.util
import json
import os
import re
import subprocess
import sys
import tempfile
import tomllib
from collections import Counter
from pathlib import Path

sys.path.append(str(Path(__file__).resolve().parents[1]))

from builder import ROOT, HistoryError, git, resolve
from release import releases
from verdict import Difference, find_problems, is_within

HERE = Path(__file__).resolve().parent
DIFFERENCES = tomllib.loads((HERE / "differences.toml").read_text())
# Up to release 0.4.0, the suites of these groups were directly in tests/.
GROUPS = re.compile(r"\btests/(?:ecosystem|environments|features)/")


def main() -> int:
    newest = str(releases()[-1])
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("release", nargs="?", default=newest, help="commit of the release (default: %(default)s)")
    scope = parser.add_mutually_exclusive_group()
    scope.add_argument("--full", action="store_true", help="run all suites instead of the quick part")
    scope.add_argument("--only", nargs="+", metavar="TEST", help="run these directories, files or FILE::FUNCTION")
    parser.add_argument("--shard", default="1/1", metavar="I/N", help="run every Nth suite or test, from the Ith on")
    options = parser.parse_args()
    shard = re.fullmatch(r"([1-9]\d*)/(\d+)", options.shard)
    if not shard or int(shard[1]) > int(shard[2]):
        parser.error(f"--shard {options.shard} is not valid: write 2/4 for the second of four shards")
    commit = resolve(options.release)
    selection = tomllib.loads(with_paths_of(commit, (HERE / "selection.toml").read_text()))
    only = [with_paths_of(commit, name) for name in options.only or []]
    selected = [name.rstrip("/") for name in only or selection["suites" if options.full else "quick"]]
    selected = selected[int(shard[1]) - 1 :: int(shard[2])]

    with tempfile.TemporaryDirectory(prefix="behavior-") as directory:
        source = export(commit, Path(directory))
        left_out = {
            path: f"{sys.executable} lacks the module {module}"
            for module, paths in selection["needs"].items()
            for path in paths
            if is_within(path, *selected) and (source / path).exists() and not importlib.util.find_spec(module)
        }
        if commit != resolve(newest) and not options.only:
            absent = [name for name in selected if not has_test(source, name)]
            left_out |= dict.fromkeys(absent, "the release does not have it")
        selected = [name for name in selected if name not in left_out]
        outcomes: dict[str, list[str]] = {}
        for suite in selection["suites"]:
            if tests := [name for name in selected if is_within(name, suite)]:
                outcomes |= run_suite(source, suite, [*tests, *(f"--ignore={path}" for path in left_out)])

    listed = [Difference(**entry) for name in DIFFERENCES if commit.startswith(name) for entry in DIFFERENCES[name]]
    differences = [entry for entry in listed if not is_within(entry.test, *left_out)]
    problems = list(find_problems(outcomes, selected, differences, selection["may_skip"]))
    for name, reason in left_out.items():
        print(f"not run: {name}, because {reason}")
    for entry in differences:
        if is_within(entry.test, *selected):
            print(f"listed: {entry.test}: {entry.reason}")
    for problem in problems:
        print(f"error: {problem}")
    counts = ", ".join(f"{count} {name}" for name, count in Counter(name for name, _ in outcomes.values()).items())
    is_ok = bool(outcomes) and not problems
    print(f"== release {options.release}: {counts or 'no tests'}: {'ok' if is_ok else 'FAILED'}")
    return 0 if is_ok else 1


def with_paths_of(commit: str, text: str) -> str:
    """Replaces the paths of this checkout's suites with those that they have in a commit."""
    return text if git("ls-tree", commit, "tests/features") else GROUPS.sub("tests/", text)


def export(commit: str, directory: Path) -> Path:
    """Writes the files of a commit, except its Python package, so that tests can only import the installed one."""
    git("archive", f"--output={directory / 'files.tar'}", commit)
    subprocess.run(["tar", "-xf", "files.tar", "--exclude=python-worker/python"], cwd=directory, check=True)
    (directory / "target").symlink_to(ROOT / "target")  # has the environments with MOSEC and uv
    directory.chmod(0o755)  # some tests run workers as other users
    return directory


def has_test(source: Path, name: str) -> bool:
    path, _, function = name.partition("[")[0].partition("::")
    return (source / path).exists() and (not function or f"def {function}(" in (source / path).read_text())


def run_suite(source: Path, suite: str, arguments: list[str]) -> dict[str, list[str]]:
    """Runs tests with the pytest settings of their release, and returns the outcome and the error of each."""
    print(f"== {suite}", flush=True)
    output = source / "outcomes.json"
    output.write_text("{}")
    # With `CI`, the release would judge skips by its own list.
    env = {name: value for name, value in os.environ.items() if name not in ("CI", "PYTHONPATH", "PYTEST_ADDOPTS")}
    options = ["-q", "-rs", "--tb=short", "--continue-on-collection-errors"]
    run = subprocess.run([sys.executable, HERE / "outcomes.py", output, *options, *arguments], cwd=source, env=env)
    outcomes: dict[str, list[str]] = json.loads(output.read_text())
    has_failure = any(outcome == "failed" for outcome, _ in outcomes.values())
    return outcomes if run.returncode == int(has_failure) else outcomes | {suite: ["unfinished", ""]}


if __name__ == "__main__":
    try:
        sys.exit(main())
    except HistoryError as error:
        sys.exit(f"error: {error}")
