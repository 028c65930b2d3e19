"""Runs small steps with the runner of `.ci/run`."""

import re
import subprocess
import sys
from pathlib import Path

import pytest

CI = Path(__file__).resolve().parents[3] / ".ci"


def run_steps(directory, steps):
    """Returns the exit code, and the last two columns of the table for each step."""
    (directory / "allowed").write_text(".ci/run optional  Needs a GPU.\n")
    code = f"from runner import *; sys.exit(run([Step(*step) for step in {steps!r}], Path(), Path('allowed')))"
    env = {"PYTHONPATH": str(CI), "PATH": "/usr/bin:/bin"}
    done = subprocess.run([sys.executable, "-c", code], cwd=directory, env=env, capture_output=True, text=True)
    (directory / "output").write_text(done.stdout)
    rows = re.findall(r"^(\S+) +\d+:\d\d +\d+:\d\d +(\d+:\d\d)  (\w+)", done.stdout, re.MULTILINE)
    return done.returncode, {name: (cpu, result) for name, cpu, result in rows}


@pytest.mark.parametrize(
    ("name", "command", "code", "result"),
    [("optional", "exit 77", 0, "skipped"), ("option", "exit 77", 1, "FAILED"), ("optional", "false", 1, "FAILED")],
)
def test_only_an_allowed_skip_passes_and_later_steps_always_run(tmp_path, name, command, code, result):
    found, table = run_steps(tmp_path, [("later", "test -e first", (name,)), (name, f"touch first; {command}")])
    assert (found, table[name][1], table["later"][1]) == (code, result, "passed")


def test_a_step_waits_for_its_share_and_has_its_own_cpu_time(tmp_path):
    busy = "(ulimit -t 1; while :; do :; done); touch done"
    _, table = run_steps(tmp_path, [("busy", busy, (), 60), ("next", "test -e done", (), 60)])
    assert (table["busy"], table["next"]) == (("0:01", "passed"), ("0:00", "passed"))


def test_failures_are_repeated_after_the_output_of_all_steps(tmp_path):
    run_steps(tmp_path, [("first", "echo noise; echo FAILED test_a; false"), ("later", "true", ("first",))])
    end = (tmp_path / "output").read_text().partition("==== later passed")[2]
    assert "FAILED test_a" in end and "noise" not in end
