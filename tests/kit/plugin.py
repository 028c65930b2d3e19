"""Plugin for pytest. Adds the last output of each running process to the report of a failed test."""

from collections.abc import Generator

import pytest

from .process import Process


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport() -> Generator[None, pytest.TestReport, pytest.TestReport]:
    report = yield
    if report.failed:
        report.sections += [(str(each.log), each.output[-4000:]) for each in Process.active if each.log.exists()]
    return report
