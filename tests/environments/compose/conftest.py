"""Starts one cluster for all tests, and prints their measurements at the end."""

import os
import shutil
import sys
from collections.abc import Iterator
from pathlib import Path
from time import monotonic

import pytest
from clone import LABEL, create_clone
from harness import CLONE, COMPOSE, ROOT, TAG, Host, compose, docker, is_compose_available, remove_cluster

# The tests also use `queries` and `promtool` from this directory.
sys.path.append(str(ROOT / "tests/features/observability"))

MEASUREMENTS: list[str] = []


def pytest_terminal_summary(terminalreporter: pytest.TerminalReporter) -> None:
    if MEASUREMENTS:
        terminalreporter.section("measurements")
        for line in MEASUREMENTS:
            terminalreporter.write_line(line)


@pytest.fixture(scope="session")
def measurements() -> list[str]:
    return MEASUREMENTS


@pytest.fixture(scope="session")
def started(request: pytest.FixtureRequest, measurements: list[str]) -> Iterator[float]:
    """Starts a new cluster and returns its start time. Removes the cluster at the end."""
    if not is_compose_available():
        pytest.skip(f"Docker is not running, or `{' '.join(COMPOSE)}` is not installed")
    CLONE.mkdir()
    request.addfinalizer(lambda: shutil.rmtree(CLONE))
    create_clone()
    version = compose("version", "--short").strip()
    measurements.append(f"{' '.join(COMPOSE)} {version}")
    remove_cluster("--remove-orphans")
    # As on a new machine, `up` must build the images.
    if images := docker("images", "--format={{.Repository}}:{{.Tag}}", f"mosec.invalid/*:{TAG}*").split():
        docker("rmi", "--no-prune", *images)
    start_time = monotonic()
    # With `--no-start`, version 1.29 waits forever for `init` to complete.
    compose(*(["build"] if version.startswith("1.") else ["up", "--no-start"]))
    # Otherwise, the first syncs of the members wait until gigabytes of images are on the disk.
    os.sync()
    measurements.append(f"images built in {monotonic() - start_time:.0f} s")
    start_time = monotonic()
    try:
        compose("up", "--detach")
        yield start_time
    finally:
        remove_cluster()
        # The images of earlier runs have lost their tags. They would fill the disk.
        docker("image", "prune", "--force", f"--filter=label={LABEL}")


@pytest.fixture(scope="session")
def host(started: float, tmp_path_factory: pytest.TempPathFactory) -> Host:
    home: Path = tmp_path_factory.mktemp("home")
    host = Host(home)
    host.log_in()
    return host
