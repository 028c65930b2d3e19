"""Checks that `make test-full` and the workflow run all long tests."""

import re
import shlex
import subprocess
from pathlib import Path

import yaml
from kit import ROOT

PARTS = dict(re.findall(r"^part\.(\S+) := (.*)", (ROOT / "tests/full.mk").read_text(), re.MULTILINE))
SIGNS_OF_LONG_TESTS = r"mark\.long|IS_LONG|LONG_MODES|MOSEC_TEST_LONG"


def run(*command: str) -> subprocess.CompletedProcess[str]:
    # Without MAKEFLAGS, the variables of the `make` that runs this test have no effect.
    return subprocess.run(["env", "--unset=MAKEFLAGS", *command], cwd=ROOT, capture_output=True, text=True)


def collects(arguments: list[str], file: Path) -> bool:
    """Returns whether pytest runs the whole file with these arguments."""

    def contains(pattern: str) -> bool:
        return any(path.match(pattern) for path in [ROOT / file, *(ROOT / file).parents])

    if "-m" in arguments and ("slow" in arguments) != ("pytest.mark.slow" in (ROOT / file).read_text()):
        return False
    ignored = [word.partition("=")[2] for word in arguments if word.startswith("--ignore")]
    is_named = any(contains(f"{ROOT}/{word}") for word in arguments)
    return is_named and "-k" not in arguments and not any(map(contains, ignored))


def files_left_out(*settings: str) -> set[str]:
    plan = run("make", "--dry-run", "test-full", *settings)
    assert plan.returncode == 0, plan.stderr
    commands = [shlex.split(line) for line in re.findall(r" -m pytest (.*)", plan.stdout)]
    files = run("git", "grep", "--untracked", "-lE", SIGNS_OF_LONG_TESTS, "*/test_*.py", "*/conftest.py").stdout.split()
    return {file for file in files if not any(collects(arguments, Path(file)) for arguments in commands)}


def test_each_file_with_long_tests_is_in_a_part() -> None:
    assert not files_left_out(), "add their suites to tests/full.mk"
    assert {"tests/features/calls/test_call_updates.py", "examples/rag/test_rag.py"} <= files_left_out("PARTS=examples")


def test_each_suite_with_a_long_form_is_in_a_part() -> None:
    text = "".join((ROOT / file).read_text() for file in run("git", "ls-files", "Makefile", "*.mk").stdout.split())
    rules = re.findall(r"^(test-[a-z-]+):((?:.+\n)+)", text, re.MULTILINE)
    suites = {name for name, rule in rules if "$(FULL)" in rule or "$(SKIP_LONG)" in rule}
    assert "test-cluster" in suites
    assert not suites - set(" ".join(PARTS.values()).split()), "add them to tests/full.mk"
    shards = re.findall(r"SHARD=(\S+)", " ".join(PARTS.values()))
    assert shards == [f"{index + 1}/{len(shards)}" for index in range(len(shards))]


def test_failed_and_unknown_parts_are_named() -> None:
    failed = run("make", "test-full", "PARTS=bad good", "part.bad=missing", "part.good=help")
    assert failed.returncode and "have failed: bad\n" in failed.stderr and "list the targets" in failed.stdout
    assert 'there is no part "job": set PARTS to some of behavior-1' in run("make", "test-full", "PARTS=job").stderr


def test_the_workflow_runs_each_part_before_a_release() -> None:
    jobs = yaml.safe_load((ROOT / ".github/workflows/ci.yml").read_text())["jobs"]
    assert jobs["full"]["strategy"]["matrix"] == {"target": ["test-full"], "part": list(PARTS)}
    assert jobs["release"]["needs"] == "full"


def test_the_benchmark_report_does_not_get_these_parts() -> None:
    commands = run("make", "--dry-run", "bench-report", "MEASURE=venv").stdout
    assert re.search(r"-m report venv\s+\\", commands), commands
