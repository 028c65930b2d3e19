"""Defines a test case: a script, and the known differences between its results with MOSEC and with this project."""

import fnmatch
import re
from collections.abc import Callable, Iterable
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any

from .sides import CLUSTER, OURS

if TYPE_CHECKING:
    from .run import Run


class _Marker:
    def __init__(self, name: str) -> None:
        self.name = name

    def __repr__(self) -> str:
        return self.name


# Value of a key that only the other side has recorded.
ABSENT = _Marker("nothing")
# Matches every value.
ANY = _Marker("anything")
# Key under which the error of a failed script is recorded.
FAILED = "the script failed"
Observations = dict[str, Any]


@dataclass(frozen=True)
class Difference:
    """An intended difference between this project and MOSEC."""

    # Key of the observation. `*` matches any text.
    key: str
    # Values on both sides. Each is the observed value, a pattern for the whole text, a predicate, `ABSENT` or `ANY`.
    reference: Any
    ours: Any
    # Begins with "announced" for a change that users are told about, or with the number of a defect in MOSEC, such as
    # "D7". Differences with the same cause have the same number. Only these tests use the numbers.
    reason: str
    # Whether the difference may be missing, because the behavior of MOSEC varies.
    optional: bool = False

    def matches(self, reference: Any, ours: Any) -> bool:
        return _matches(reference, self.reference) and _matches(ours, self.ours)


# Differences that apply to every case.
GENERAL_DIFFERENCES = (
    Difference("*header mosec-hint", ABSENT, ANY, "announced: some errors name their remedy", optional=True),
    Difference(
        "*header x-request-id",
        ABSENT,
        re.compile("[0-9a-f]{16}"),
        "announced: responses of routes contain the request id from the log",
        optional=True,
    ),
)


def detailed_decoding_errors(*keys: str) -> list[Difference]:
    """Returns the differences between responses to a request that cannot be decoded. `keys`: keys of the responses."""
    reason = "announced: the error says what is wrong with the body"
    return [
        difference
        for key in keys
        for difference in (
            Difference(f"{key} / body", "decoding error: decoding error", re.compile("decoding error: .+"), reason),
            Difference(f"{key} / header content-length", "30", ANY, reason),
        )
    ]


@dataclass(frozen=True)
class Gap:
    """A feature of MOSEC that this project does not support yet. The test fails as soon as it is supported."""

    key: str
    feature: str


@dataclass
class Case:
    """A script and the known differences of its result."""

    script: Callable[["Run"], None]
    differs: list[Difference] = field(default_factory=list)
    gaps: list[Gap] = field(default_factory=list)
    # `OURS`, or `CLUSTER` to run the service on a cluster.
    side: str = OURS

    def problems(self, reference: Observations, ours: Observations) -> list[str]:
        """Returns unexpected differences, and expected differences that did not occur."""
        mismatches = {key: pair for key, pair in _pair_up(reference, ours) if pair[0] != pair[1]}
        if FAILED in mismatches:  # ignore observations that are missing because of the failure
            mismatches = {key: pair for key, pair in mismatches.items() if key == FAILED or ABSENT not in pair}
        problems, used = [], set()
        for key, pair in mismatches.items():
            known = (*GENERAL_DIFFERENCES, *self.differs)
            differences = [entry for entry in known if fnmatch.fnmatchcase(key, entry.key)]
            gaps = [entry for entry in self.gaps if fnmatch.fnmatchcase(key, entry.key)]
            used.update(id(entry) for entry in differences)
            if any(entry.matches(*pair) for entry in differences):
                continue
            used.update(id(entry) for entry in gaps)
            if not gaps:
                hint = "not as expected: " if differences else ""
                problems.append(f"{key}: {hint}reference {_shorten(pair[0])}, ours {_shorten(pair[1])}")
        # If the script fails because of a gap, later differences cannot occur.
        fails_at_gap = FAILED in mismatches and any(fnmatch.fnmatchcase(FAILED, gap.key) for gap in self.gaps)
        for entry in self.gaps if fails_at_gap else (*self.differs, *self.gaps):
            if id(entry) not in used and not getattr(entry, "optional", False):
                kind = "difference" if isinstance(entry, Difference) else "gap"
                problems.append(f"{entry.key}: the expected {kind} did not occur, remove it from the list")
        return problems


def case(differs: Iterable[Difference] = (), gaps: Iterable[Gap] = ()) -> Callable[[Callable[["Run"], None]], Any]:
    """Turns a script into a test that compares its observations. The fixture `results` runs it."""

    return lambda script: _test(Case(script, list(differs), list(gaps)))


def on_cluster(test: Any, differs: Iterable[Difference] = (), gaps: Iterable[Gap] = ()) -> Any:
    """Returns a variant of a test in which this project runs the service on a cluster, with additional differences."""
    case = test.case
    return _test(Case(case.script, [*case.differs, *differs], [*case.gaps, *gaps], CLUSTER))


def _test(case: Case) -> Any:
    def test(results: Any) -> None:
        results.check(case)

    test.__name__, test.__doc__ = case.script.__name__, case.script.__doc__
    test.case = case  # type: ignore[attr-defined]
    return test


def flatten(key: str, value: Any) -> Observations:
    """Splits a response or dictionary into separate observations, so that differences can refer to its parts."""
    if hasattr(value, "observed"):
        value = value.observed()
    if not isinstance(value, dict):
        return {key: value}
    return {k: v for name, part in value.items() for k, v in flatten(f"{key} / {name}", part).items()}


def _pair_up(reference: Observations, ours: Observations) -> Iterable[tuple[str, tuple[Any, Any]]]:
    for key in dict.fromkeys((*reference, *ours)):
        yield key, (reference.get(key, ABSENT), ours.get(key, ABSENT))


def _matches(value: Any, expected: Any) -> bool:
    if expected is ANY:
        return True
    if isinstance(expected, re.Pattern):
        return isinstance(value, str) and expected.fullmatch(value) is not None
    if callable(expected):
        return bool(expected(value))
    return bool(value == expected)


def _shorten(value: Any) -> str:
    shown = repr(value)
    return shown if len(shown) <= 600 else f"{shown[:100]} ... {shown[-450:]}"
