"""Checks how `make bench-report` keeps results and writes the pages, with commands in place of benchmarks."""

import re
import shlex

import pytest
from figures import ratio, spread, table
from report import headline, pages, wheel
from report.parts import PARTS
from report.results import Results
from run import Sample, format_table


def rounds(rate, failed=0):
    return [Sample(rate + change, 1, 2, 3, {}, 4, 0, failed) for change in (50, -10, 0)]


RATES = {"mosec": 900, "fastapi": 2000, "embedded": 1000, "embedded, zero copy": 3000, "cluster": 450}
TABLE = format_table({("echo", n, name): rounds(n * rate) for n in (16, 1) for name, rate in RATES.items()}, "echo")


@pytest.fixture
def results(tmp_path):
    return Results(tmp_path / "results", "From commit A.")


def measure(results, name, output, code=0):
    return results.measure(name, shlex.join(["sh", "-c", f'echo "$0"; exit {code}', output]), "", {}, timeout=120)


def test_the_pages_have_only_the_figures_of_successful_parts(results, tmp_path):
    assert measure(results, "echo", TABLE)
    assert not measure(results, "payloads", TABLE, code=1)
    assert not measure(results, "model", "no table")
    pages.write(results, tmp_path)

    report, readme = ((tmp_path / page).read_text() for page in ("bench/REPORT.md", "README.md"))
    assert len(re.findall(r"(?m)^\|--", report)) == 2
    assert report.count("failed at this commit") == 2
    assert report.count("not measured at this commit") == len(PARTS) - 3
    assert f"<!-- figures: echo -->\n\n{TABLE}\n\n<!-- end -->" in report
    assert "16 connections, requests/s | 16,000 | 7,200 | MOSEC 14,400; FastAPI 32,000 |" in readme
    assert "one connection, requests/s | 1,000 | 450 | MOSEC 900; FastAPI 2,000 |\n\nFrom commit A." in readme


def test_the_headline_begins_with_the_model_and_overload_and_has_the_best_of_each_peer(results):
    model = [
        ["embedded", 5],
        ["mosec, batches of 1", 9],
        ["tuned mosec", 10],
        ["litserve, batches of 1", 7],
        ["tuned litserve", 6],
    ]
    overload = [["This project, defaults", 1, 4], ["MOSEC, defaults", 1, 0], ["MOSEC, capacity 9", 1, "8 (7 to 9)"]]
    assert measure(results, "echo", TABLE)
    assert measure(results, "overload", table(["Server", "Load 0.8", "Load 2"], overload))
    assert measure(results, "model", table(["Server", "Texts/s"], model))

    first, second, third = headline.summarize(results).splitlines()[2:5]
    assert first.endswith("| 5 | not measured | MOSEC 10; LitServe 7 |")
    assert "| 4 |  | MOSEC 0;" in second
    assert "| 4 |  | MOSEC 8;" in third


def test_the_headline_finds_a_row_by_all_its_labels(results):
    rows = [["chats", "prefix", 99], ["many-prompts", "prefix", 88], ["many-prompts", "smg", 90]]
    assert measure(results, "prefixes", table(["Workload", "Router", "Cached input tokens, %"], rows, labels=2))
    assert "|  | 88 | SGLang's gateway 90; round robin not measured |" in headline.summarize(results)


def test_a_figure_has_its_range_unless_the_ends_look_the_same():
    assert spread([3000, 1000, 1100]) == "1,100 (1,000 to 3,000)"
    assert spread([7.01, 7.02], ".1f") == "7.0"
    assert ratio([2, 30, 400], [1, 10, 100]) == "3.00 (2.00 to 4.00)"


def test_a_table_has_five_columns_and_mentions_failed_requests():
    text = format_table({("echo", 1, "cluster"): rounds(500, failed=2)}, "echo")
    assert "\n| cluster | 500 (490 to 550) | 2.00 | 3 | 4 |\n" in text
    assert text.endswith("Failed requests of cluster (connections: 1): 6.")


def test_a_result_survives_a_failed_repetition_and_a_restart(results):
    assert measure(results, "echo", TABLE)
    assert not results.measure("echo", "false", "", {}, timeout=120)
    assert TABLE in Results(results.directory, results.origin).text("echo")


def test_results_of_another_machine_are_rejected(results):
    with pytest.raises(SystemExit, match="another machine"):
        Results(results.directory, "From commit A, on more cores.")


@pytest.mark.parametrize("version", ["mosectl 0.3.0", "mosectl 0.3.0 (0123456789abcdef)"])
def test_a_wheel_without_a_known_commit_is_rejected(tmp_path, version):
    (tmp_path / "bin").mkdir()
    (tmp_path / "bin/mosectl").write_text(f"#!/bin/sh\necho '{version}'\n")
    (tmp_path / "bin/mosectl").chmod(0o755)
    with pytest.raises(SystemExit, match="names no commit"):
        wheel.commit(tmp_path)
