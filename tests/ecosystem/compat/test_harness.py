"""Tests the comparison of observations and the parsers of the harness."""

import re

import pytest
from harness import ABSENT, ANY, Case, Difference, Gap
from harness.case import FAILED, flatten
from harness.exposition import parse_families

ONE_DIFFERENCE = ({"a": 1, "b": 2}, {"a": 1, "b": 3})
NO_DIFFERENCE = ({"a": 1}, {"a": 1})


def problems(reference: dict, ours: dict, *known: Difference | Gap) -> list[str]:
    differs = [entry for entry in known if isinstance(entry, Difference)]
    gaps = [entry for entry in known if isinstance(entry, Gap)]
    return Case(lambda run: None, differs, gaps).problems(reference, ours)


@pytest.mark.parametrize(
    "known",
    [
        Difference("b", 2, 3, "D0"),
        Difference("*", 2, ANY, "D0"),
        Difference("b", lambda value: value < 3, ANY, "D0"),
        Gap("b", "not yet"),
    ],
)
def test_known_differences_must_occur(known: Difference | Gap) -> None:
    assert problems(*ONE_DIFFERENCE, known) == []
    assert problems(*NO_DIFFERENCE, known) != []


def test_unexpected_differences_fail() -> None:
    assert problems(*ONE_DIFFERENCE) == ["b: reference 2, ours 3"]
    assert problems({"a": 1}, {}) == ["a: reference 1, ours nothing"]
    assert problems(*NO_DIFFERENCE) == []


@pytest.mark.parametrize("known", [Difference("b", 2, 4, "D0"), Difference("b", ABSENT, 3, "D0")])
def test_values_of_known_differences_must_match(known: Difference) -> None:
    assert len(problems(*ONE_DIFFERENCE, known)) == 1


def test_gap_fails_if_other_differences_explain_everything() -> None:
    assert problems(*ONE_DIFFERENCE, Difference("b", 2, 3, "D0"), Gap("*", "not yet")) != []


def test_patterns_match_the_whole_text() -> None:
    known = Difference("a", re.compile("x+"), ANY, "D0")
    assert problems({"a": "xx"}, {"a": ""}, known) == []
    assert problems({"a": "xxy"}, {"a": ""}, known) != []


def test_optional_differences_may_be_absent() -> None:
    known = Difference("b", 2, 3, "D0", optional=True)
    assert problems(*ONE_DIFFERENCE, known) == [] and problems(*NO_DIFFERENCE, known) == []


def test_failed_script_is_a_problem() -> None:
    found_problems = problems({"a": 1, "b": 2}, {"a": 1, FAILED: "why"})
    assert len(found_problems) == 1 and "why" in found_problems[0]


def test_dictionaries_are_flattened() -> None:
    assert flatten("a", {"b": {"c": 1}, "d": [2]}) == {"a / b / c": 1, "a / d": [2]}


def test_metrics_are_parsed_without_varying_values() -> None:
    text = """# HELP x_total Things.
# TYPE x_total counter
x_total{b="2",a="1"} 3
# TYPE y histogram
y_bucket{s="1",le="0.5"} 1
y_bucket{s="1",le="+Inf"} 2
y_sum{s="1"} 0.7
y_count{s="1"} 2
# TYPE mosec_agent_z gauge
mosec_agent_z 1
# EOF
"""
    assert parse_families(text) == {
        "x": {"HELP": "Things.", "TYPE": "counter", "total {a=1,b=2}": 3.0},
        "y": {"TYPE": "histogram", "bounds {s=1}": ["0.5", "+Inf"], "count {s=1}": 2.0},
    }
