"""A run fails for each outcome that is not listed."""

import runpy
from pathlib import Path

from verdict import Difference, find_problems

TESTS = """
import pytest
from mosec import _native
@pytest.fixture
def native(): return _native
@pytest.fixture
def bad_end(): yield; raise OSError
def test_internal(native): assert False
def test_same(): pass
def test_corrected(): raise ValueError
def test_stale(): pass
def test_other_error(): raise OSError
def test_teardown(bad_end): pass
def test_may_skip(): pytest.skip()
def test_skip(): pytest.skip()
def test_exit(): pytest.exit("", 0)
"""


def test_only_listed_differences_and_skips_are_accepted(tmp_path):
    (tmp_path / "a.py").write_text(TESTS)
    (tmp_path / "broken.py").write_text("from mosec import missing")
    (tmp_path / "empty.py").touch()
    files = ["a.py", "broken.py", "empty.py"]
    outcomes = runpy.run_path(Path(__file__).with_name("__main__.py"))["run_suite"](tmp_path, "suite", files)
    listed = [
        Difference(f"a.py::test_{name}", "ValueError", "") for name in ("corrected", "stale", "other_error", "gone")
    ]
    problems = find_problems(outcomes, files, listed, ["a.py::test_may_skip"])
    names = " ".join(problem.split()[0].removeprefix("a.py::test_") for problem in problems)
    assert names == "empty.py gone broken.py stale other_error teardown skip exit suite"
