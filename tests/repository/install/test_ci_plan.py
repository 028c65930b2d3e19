"""Checks which steps `.ci/run` has, and that none installs something while another step uses or installs it."""

import functools
import importlib
import itertools
import re
import subprocess
from dataclasses import replace

import pytest
from kit import ROOT


@pytest.fixture
def steps(monkeypatch):
    monkeypatch.syspath_prepend(ROOT / ".ci")
    return {step.name: step for step in importlib.import_module("plan").STEPS}


@functools.cache
def installations(command):
    """Returns what the calls of make in a command install once, and what they install each time."""
    plan = "".join(
        subprocess.check_output(["bash", "-c", f"env -u MAKEFLAGS {call} --dry-run --always-make"], cwd=ROOT, text=True)
        for call in re.findall(r"\bmake [^&|;]+", command)
    )
    return set(re.findall(r"^touch (\S+)$", plan, re.M)), set(re.findall(r"--python (\S+) .*--reinstall", plan))


def races(steps):
    def before(step):
        return {each for name in step.after for each in (steps[name], *before(steps[name]))}

    found = set()
    for step, other in itertools.permutations(steps.values(), 2):
        if step.share + other.share <= 100 and step not in before(other) and other not in before(step):
            once, always = installations(step.command)
            written = once.difference(*(installations(each.command)[0] for each in before(step))) | always
            found |= {(step.name, other.name, path) for path in written & set.union(*installations(other.command))}
    return found


def test_steps_that_can_overlap_share_no_installation(steps):
    assert not races(steps)


def test_the_order_does_not_depend_on_extra_steps(steps):
    extra = importlib.import_module("plan").EXTRA_STEPS
    assert extra < steps.keys()
    kept = {name: replace(steps[name], after=tuple(set(steps[name].after) - extra)) for name in steps.keys() - extra}
    assert not races(kept)


@pytest.mark.parametrize(("with_extra", "suffix"), [(False, "-short"), (True, "")])
def test_each_run_has_one_form_of_each_suite(steps, with_extra, suffix):
    names = {step.name for step in importlib.import_module("plan").selected_steps(with_extra)}
    assert {name for name in names if re.match("test-(compose|hosts|web)", name)} == {
        f"test-compose{suffix}",
        f"test-hosts{suffix}",
        f"test-web{suffix}",
    }


def test_steps_are_skipped_if_docker_cannot_run(steps):
    runner, allowed = importlib.import_module("runner"), ROOT / "tests/support/skips/allowed.txt"
    names = [name for name, step in steps.items() if step.command.startswith(".ci/docker")]
    assert {runner.verdict(name, runner.CANNOT_RUN, allowed) for name in names} == {"skipped"}


@pytest.mark.parametrize(
    ("name", "change", "race"),
    [
        ("environments", {"command": "true"}, ("downloads", "check-dependencies", "target/tools-venv/.installed")),
        ("test-models", {"after": ("test",), "share": 0}, ("test-models", "test-docs", "target/models-venv")),
    ],
)
def test_a_missing_order_is_found(steps, name, change, race):
    assert race in races(steps | {name: replace(steps[name], **change)})
