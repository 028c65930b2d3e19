"""Plugin for pytest. Selects the long tests, and adds the output of running processes to the report of a failure."""

import os
import resource
from collections.abc import Generator, Iterator

import pytest

from .network import Network
from .process import Process


def pytest_configure(config: pytest.Config) -> None:
    config.addinivalue_line("markers", "long: runs only with MOSEC_TEST_LONG=1, which `make FULL=1` sets")
    config.addinivalue_line("markers", "slow: belongs to `make test-python-slow` instead of `make test`")
    # The default of macOS is 256, and some tests have more clients.
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    if 0 < soft < 1024 <= hard:
        resource.setrlimit(resource.RLIMIT_NOFILE, (1024, hard))


def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    if "MOSEC_TEST_LONG" not in os.environ:
        config.hook.pytest_deselected(items=[item for item in items if item.get_closest_marker("long")])
        items[:] = [item for item in items if not item.get_closest_marker("long")]


@pytest.fixture
def host_network() -> Iterator[Network]:
    if not Network.is_available():
        pytest.skip("needs Linux, the program ip and permission for unshare")
    with Network() as network:
        yield network


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport() -> Generator[None, pytest.TestReport, pytest.TestReport]:
    report = yield
    if report.failed:
        report.sections += [(str(each.log), each.output[-4000:]) for each in Process.active if each.log.exists()]
    return report
