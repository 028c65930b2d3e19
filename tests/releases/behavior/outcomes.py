"""Runs pytest without the tests of internals, and writes the outcome of each test: `outcomes.py FILE ARGUMENTS`."""

import contextlib
import importlib
import json
import os
import sys
from pathlib import Path

import pytest
from internals import has_only_internal_tests, internal_names, private_imports

# The comparison with MOSEC fails for each header that it does not know, although an added header breaks no client.
ADDED_HEADERS = ("header mosec-hint",)


class Recorder:
    """Plugin that keeps the outcome and the error of each test, by its name from the root of the release."""

    def __init__(self) -> None:
        self.outcomes: dict[str, tuple[str, str]] = {}

    def pytest_configure(self, config: pytest.Config) -> None:
        self._prefix = f"{os.path.relpath(config.rootpath)}/".removeprefix("./")

    def pytest_ignore_collect(self, collection_path: Path) -> bool | None:
        """Leaves out files without black-box tests, because their imports may no longer exist."""
        return (collection_path.match("test_*.py") and has_only_internal_tests(collection_path)) or None

    def pytest_pycollect_makemodule(self, module_path: Path) -> None:
        """Lets a file import the private names that only its internal tests use, even if they were removed."""
        for module, name in private_imports(module_path):
            with contextlib.suppress(ModuleNotFoundError):  # pytest reports it
                owner = importlib.import_module(module)
                if not hasattr(owner, "__path__"):  # in a package, the name may be a module
                    vars(owner).setdefault(name, None)

    def pytest_collection_modifyitems(self, config: pytest.Config, items: list[pytest.Item]) -> None:
        internal = [item for item in items if item.nodeid.split("::")[1].partition("[")[0] in internal_names(item.path)]
        for item in items:
            self.outcomes[self._prefix + item.nodeid] = ("internal" if item in internal else "unfinished", "")
        items[:] = [item for item in items if item not in internal]
        config.hook.pytest_deselected(items=internal)

    def pytest_collection_finish(self) -> None:
        if wire := sys.modules.get("harness.wire"):
            observed = wire.Response.observed
            wire.Response.observed = lambda response: {
                key: value for key, value in observed(response).items() if key not in ADDED_HEADERS
            }

    def pytest_runtest_logreport(self, report: pytest.TestReport | pytest.CollectReport) -> None:
        if report.when == "call" or not report.passed:
            outcome = "passed" if report.skipped and hasattr(report, "wasxfail") else report.outcome
            self.outcomes[self._prefix + report.nodeid] = (outcome, report.longreprtext)

    pytest_collectreport = pytest_runtest_logreport


if __name__ == "__main__":
    sys.path[0] = os.getcwd()  # as with `python -m pytest`
    recorder, output = Recorder(), Path(sys.argv[1])
    status = pytest.main(sys.argv[2:], [recorder])
    output.write_text(json.dumps(recorder.outcomes))
    sys.exit(status)
