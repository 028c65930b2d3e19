"""Fixtures of the tests of calls."""

import tempfile
from collections.abc import Iterator
from pathlib import Path

import pytest
from kit import Cluster
from kit.process import IS_PORTABLE

pytest.register_assert_rewrite("calls.support")
from calls.support import Hold, Pipeline  # noqa: E402


@pytest.fixture(scope="session")
def holds(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return tmp_path_factory.mktemp("holds")


def start_cluster(holds: Path) -> Iterator[Cluster]:
    """A cluster with two agents. The first has a GPU, and the second isolates its pipelines if it can."""
    with Cluster() as cluster:
        cluster.start_member()
        cluster.start_agent(1, "--gpu=declared:1GiB")
        flags = ["--isolation=required", f"--data-dir={cluster.directory}/data", f"--worker-write={holds}"]
        cluster.start_agent(2, *([] if IS_PORTABLE else flags), env={"HOME": cluster.directory})
        cluster.start_gateway()
        cluster.wait_until_ready()
        yield cluster


cluster = pytest.fixture(start_cluster, name="cluster")
shared_cluster = pytest.fixture(start_cluster, name="shared_cluster", scope="module")


@pytest.fixture
def pipeline(cluster: Cluster) -> Pipeline:
    return Pipeline(cluster)


@pytest.fixture
def hold(holds: Path) -> Iterator[Hold]:
    hold = Hold(Path(tempfile.mkdtemp(dir=holds)))
    yield hold
    hold.release()
