"""Runs several test cases in parallel, because they mostly wait. Each case runs with MOSEC and with this project."""

import threading
from collections.abc import Callable, Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from dataclasses import replace

import pytest
from harness.case import Case
from harness.run import Run, run_case
from harness.sides import REFERENCE, get_side


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--jobs", type=int, default=6, help="number of cases that run at the same time")
    parser.addoption("--gaps", action="store_true", help="let tests fail if this project lacks a feature of MOSEC")
    parser.addoption("--side", choices=("both", "reference"), default="both", help="whether to test only the reference")


class CaseResults:
    """Runs all cases in the background and returns their results."""

    def __init__(self, cases: list[Case], jobs: int, reference_only: bool, show_gaps: bool) -> None:
        self._reference_only = reference_only
        self._show_gaps = show_gaps
        self._case_pool = ThreadPoolExecutor(jobs)
        self._run_pool = ThreadPoolExecutor(jobs * 2)
        # The reference runs each script only once, even if there is a variant of the test for a cluster.
        self._reference: dict[Callable[[Run], None], Future[Run]] = {}
        self._lock = threading.Lock()
        self._results = {id(case): self._case_pool.submit(self._run, case) for case in cases}

    def _run(self, case: Case) -> list[Run]:
        with self._lock:
            if case.script not in self._reference:
                self._reference[case.script] = self._run_pool.submit(run_case, case, get_side(REFERENCE))
            runs = [self._reference[case.script]]
        if not self._reference_only:
            runs.append(self._run_pool.submit(run_case, case, get_side(case.side)))
        return [run.result() for run in runs]

    def check(self, case: Case) -> None:
        reference, *ours = self._results[id(case)].result() if self._results else self._run(case)
        problems = list(reference.spec_violations)
        if ours and self._show_gaps:
            case = replace(case, gaps=[])
        if ours:
            problems += case.problems(reference.observations, ours[0].observations)
        if problems:
            pytest.fail("\n".join(problems), pytrace=False)
        if case.gaps and ours:
            pytest.xfail("; ".join(gap.feature for gap in case.gaps))

    def close(self) -> None:
        self._case_pool.shutdown(cancel_futures=True)
        self._run_pool.shutdown(cancel_futures=True)


@pytest.fixture(scope="session")
def results(request: pytest.FixtureRequest) -> Iterator[CaseResults]:
    cases = [item.function.case for item in request.session.items if hasattr(getattr(item, "function", None), "case")]
    if hasattr(request.config, "workerinput"):
        cases = []  # a process of xdist does not know its tests in advance
    option = request.config.getoption
    results = CaseResults(cases, option("--jobs"), option("--side") == "reference", option("--gaps"))
    yield results
    results.close()
