"""Checks how `make bench-report` keeps results and writes the pages, with commands in place of benchmarks."""

import re
import shlex

import pytest
from report import pages, wheel
from report.parts import PARTS
from report.results import Results

TABLE = """| connections | server | requests/s |
|--:|---|--:|
| 8 | mosec | 900 |
| 8 | fastapi | 2,000 (2.22x) |
| 8 | embedded | 1,000 (1.11x) |
| 8 | embedded, zero copy | 3,000 (3.33x) |
| 8 | cluster | 450 (0.50x) |"""


@pytest.fixture
def results(tmp_path):
    return Results(tmp_path / "results", "From commit A.")


def measure(results, name, output, code=0):
    return results.measure(name, shlex.join(["sh", "-c", f'echo "$0"; exit {code}', output]), "", {}, timeout=120)


def test_the_pages_have_only_the_figures_of_successful_parts(results, tmp_path):
    assert measure(results, "payloads", f"{TABLE}\n\n{TABLE.replace('450', '777')}")
    assert not measure(results, "echo", TABLE, code=1)
    assert not measure(results, "model", "no table")
    pages.write(results, tmp_path)

    report, readme = ((tmp_path / page).read_text() for page in ("bench/REPORT.md", "README.md"))
    assert len(re.findall(r"(?m)^\|--", report)) == 2
    assert report.count("failed at this commit") == 2
    assert report.count("not measured at this commit") == len(PARTS) - 3
    assert "| Uploads of 1 MiB, requests/s | 1,000 | 450 | MOSEC 900; FastAPI 2,000 |\n\nFrom commit A." in readme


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
