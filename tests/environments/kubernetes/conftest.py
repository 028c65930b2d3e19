"""Tests the Helm chart. The tests in a cluster run only if both KUBECONFIG and MOSEC_TEST_IMAGE are set.

They create a namespace, and delete it at the end. The cluster needs a default storage class, two free processors, and
access to the image. For `FULL=1`, the image must be able to run examples/ocr.

If MOSEC_TEST_POSTGRES_HOST is an address of this machine that pods reach, they start PostgreSQL there as the job store.
"""

import os
import shutil
from collections.abc import Iterator

import pytest
from kube import Namespace, Release

MEASUREMENTS: list[str] = []


def pytest_terminal_summary(terminalreporter: pytest.TerminalReporter) -> None:
    if MEASUREMENTS:
        terminalreporter.section("measurements")
        for line in MEASUREMENTS:
            terminalreporter.write_line(line)


@pytest.fixture(scope="session")
def measurements() -> list[str]:
    return MEASUREMENTS


@pytest.fixture(scope="session", autouse=True)
def helm_is_installed() -> None:
    if not shutil.which("helm"):
        pytest.skip("helm is not installed")


@pytest.fixture(scope="module")
def namespace(tmp_path_factory: pytest.TempPathFactory, request: pytest.FixtureRequest) -> Iterator[Namespace]:
    if not (os.environ.get("KUBECONFIG") and os.environ.get("MOSEC_TEST_IMAGE")):
        pytest.skip("set KUBECONFIG to a cluster for tests, and MOSEC_TEST_IMAGE to the NAME:TAG of an image in it")
    namespace = Namespace(tmp_path_factory.mktemp("kube"), os.environ["MOSEC_TEST_IMAGE"])
    failures = request.session.testsfailed
    try:
        yield namespace
        if request.session.testsfailed > failures:
            MEASUREMENTS.append(f"the events and logs of {request.module.__name__} are in {namespace.save_logs()}")
    finally:
        namespace.delete()


@pytest.fixture(scope="module")
def release(namespace: Namespace) -> Release:
    """A release named mosec with the default values, which serves the echo example."""
    release = Release(namespace, "mosec")
    release.helm("install")
    release.deploy_echo()
    return release
