"""Compares the outcomes of a release's tests with the differences that are listed for it."""

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass


@dataclass(frozen=True)
class Difference:
    """An entry of differences.toml."""

    test: str
    error: str
    reason: str


def is_within(test: str, *selections: str) -> bool:
    """Returns whether a test belongs to one of these directories, files or functions."""
    return any(test == name or test.startswith((f"{name}/", f"{name}::", f"{name}[")) for name in selections)


def find_problems(
    outcomes: Mapping[str, Sequence[str]],
    selected: Sequence[str],
    differences: Sequence[Difference],
    may_skip: Sequence[str],
) -> Iterator[str]:
    """Yields the reasons why a run fails. `outcomes`: the outcome and the error of each test."""
    ran = [test for test, (outcome, _) in outcomes.items() if outcome in ("passed", "failed")]
    for name in [*selected, *(entry.test for entry in differences if is_within(entry.test, *selected))]:
        if not any(is_within(test, name) for test in ran):
            yield f"{name} ran no test: correct the name, or install what it needs"
    for test, (outcome, error) in outcomes.items():
        listed = [entry for entry in differences if is_within(test, entry.test)]
        if outcome == "failed" and not any(entry.error in error for entry in listed):
            yield f"{test} failed: restore the behavior, or list a corrected wrong result in differences.toml"
        elif outcome == "passed" and listed:
            yield f"{test} passed: remove it from differences.toml"
        elif outcome == "skipped" and not test.startswith(tuple(may_skip)):
            yield f"{test} skipped {error}: install what it needs, or list it in selection.toml"
        elif outcome == "unfinished":
            yield f"{test} did not finish: see the output of pytest"
