"""Fixtures and options of the tests of engines and generators."""

import os
from collections.abc import Iterator
from pathlib import Path

import pytest
from counting_model import CountingModel
from kit import Cluster

from examples.conftest import browser  # noqa: F401

pytest.register_assert_rewrite("support")
from support import GPUS  # noqa: E402


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--vllm", metavar="PROGRAM", help="run test_vllm*.py with this program")


def pytest_ignore_collect(collection_path: Path, config: pytest.Config) -> bool | None:
    return True if collection_path.match("test_vllm*.py") and not config.getoption("--vllm") else None


@pytest.fixture(scope="session")
def is_full() -> bool:
    """Whether to use more requests, larger uploads and longer streams."""
    return "MOSEC_TEST_LONG" in os.environ


@pytest.fixture(scope="session")
def model(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A counting model that is slower than its clients, so that streams are open in the engines most of the time."""
    path = tmp_path_factory.mktemp("model") / "count.gguf"
    CountingModel(layers=4, width=384).write_gguf(path)
    return path


def start_cluster() -> Iterator[Cluster]:
    """A cluster with two agents and two gateways."""
    with Cluster() as cluster:
        cluster.start_member()
        cluster.start_agent(1, *["--gpu=declared:1GiB"] * GPUS)
        cluster.start_agent(2)
        cluster.start_gateway(1)
        cluster.start_gateway(2)
        cluster.wait_until_ready()
        yield cluster


cluster = pytest.fixture(start_cluster, name="cluster")
shared_cluster = pytest.fixture(start_cluster, name="shared_cluster", scope="module")


@pytest.fixture
def release(tmp_path: Path) -> Iterator[Path]:
    """A file that does not exist yet. Streams with `until=release` end after it is created."""
    path = tmp_path / "release"
    yield path
    path.touch()
