"""Plugin for pytest. In CI, a test that skips fails, unless allowed.txt lists it. skip.rs does the same for Rust.

With the portable code, it also skips the tests in linux_only.txt.
"""

import os
import sys
from collections.abc import Generator
from pathlib import Path

import pytest

HERE = Path(__file__).resolve().parent
ROOT = HERE.parents[2]
IS_CI = os.environ.get("CI", "") not in ("", "false")
IS_PORTABLE = sys.platform != "linux" or os.environ.get("MOSEC_TEST_PORTABLE") == "1"


def _read_list(file: str) -> dict[str, str]:
    lines = (HERE / file).read_text().splitlines()
    return dict(line.split("  ", 1) for line in lines if "  " in line and not line.startswith("#"))


SKIPPED = _read_list("linux_only.txt") if IS_PORTABLE else {}
ALLOWED = (*_read_list("allowed.txt"), *SKIPPED)


def pytest_itemcollected(item: pytest.Item) -> None:
    for start, reason in SKIPPED.items():
        if _name(item).startswith(start):
            item.add_marker(pytest.mark.skip(reason=f"needs Linux: {reason.strip()}"))


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(item: pytest.Item) -> Generator[None, pytest.TestReport, pytest.TestReport]:
    report = yield
    _check(report, item)
    return report


@pytest.hookimpl(wrapper=True)
def pytest_make_collect_report(
    collector: pytest.Collector,
) -> Generator[None, pytest.CollectReport, pytest.CollectReport]:
    report = yield
    _check(report, collector)
    return report


def _check(report: pytest.TestReport | pytest.CollectReport, node: pytest.Item | pytest.Collector) -> None:
    if not (IS_CI and report.skipped) or hasattr(report, "wasxfail"):
        return
    name = _name(node)
    if not name.startswith(ALLOWED):
        reason = report.longrepr[2] if isinstance(report.longrepr, tuple) else report.longrepr
        report.outcome = "failed"
        report.longrepr = f"{name} skipped in CI ({reason}): make it run, or list it in tests/support/skips/allowed.txt"


def _name(node: pytest.Item | pytest.Collector) -> str:
    return f"{os.path.relpath(node.path, ROOT)}::{node.name}"
