"""Runs pytest on tests that skip."""

import os
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

IN_TEST = "import pytest\ndef test_a():\n    pytest.skip('no hub')\n"
MARKED = "import pytest\n@pytest.mark.skip(reason='no hub')\ndef test_a():\n    pass\n"
IN_MODULE = "import pytest\npytest.importorskip('not_installed', reason='no hub')\n"


def run_pytest(directory, code, allowed="", linux_only="", **variables):
    skips = directory / "tests/support/skips"
    skips.mkdir(parents=True, exist_ok=True)
    shutil.copy(Path(__file__).with_name("skip_guard.py"), skips)
    (directory / "test_x.py").write_text(code)
    (skips / "allowed.txt").write_text(allowed)
    (skips / "linux_only.txt").write_text(linux_only)
    env = os.environ | variables | {"PYTHONPATH": str(skips), "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"}
    command = [sys.executable, "-m", "pytest", "-p", "skip_guard", "test_x.py"]
    return subprocess.run(command, cwd=directory, env=env, capture_output=True, text=True).stdout


@pytest.mark.parametrize("portable", ["", "1"])
def test_only_the_portable_code_skips_the_tests_for_linux(tmp_path, portable):
    code = "def test_a(): pass\ndef test_b(): pass"
    output = run_pytest(tmp_path, code, linux_only="test_x.py::test_a  cgroups", CI="1", MOSEC_TEST_PORTABLE=portable)
    assert ("1 passed, 1 skipped" if portable or sys.platform != "linux" else "2 passed") in output


@pytest.mark.parametrize("code", [IN_TEST, MARKED, IN_MODULE], ids=["test", "mark", "module"])
def test_a_skip_fails_only_in_ci_and_if_it_is_not_listed(tmp_path, code):
    for ci, allowed, fails in [("true", "", True), ("", "", False), ("true", "test_x.py  has a reason", False)]:
        output = run_pytest(tmp_path, code, allowed, CI=ci)
        assert ("skipped in CI (Skipped: no hub)" in output) == fails, output
        assert ("1 skipped" in output) != fails, output
