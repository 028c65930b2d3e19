"""Serves service/server.py as a script and on a cluster."""

import os
from pathlib import Path

import pytest
import tritonclient.grpc
import tritonclient.http
from kit import Cluster, Service, triton

SERVER = Path(__file__).parent / "service/server.py"
# Unlike the kit, gRPC would send its requests to the user's proxy.
os.environ["no_grpc_proxy"] = "127.0.0.0/8"  # noqa: SIM112


@pytest.fixture(scope="session")
def script(tmp_path_factory):
    with Service(tmp_path_factory.mktemp("script"), SERVER) as service:
        yield service


@pytest.fixture(scope="session")
def cluster():
    """Only the second gateway has `--compression`."""
    with Cluster() as cluster:
        cluster.start(agents=2)
        cluster.start_gateway(2, "--compression")
        cluster.wait_until_ready()
        cluster.deploy(SERVER)
        yield cluster


@pytest.fixture(scope="session", params=["script", "cluster"])
def address(request):
    return request.getfixturevalue(request.param).url.removeprefix("http://")


@pytest.fixture(params=[tritonclient.http, tritonclient.grpc], ids=["http", "grpc"])
def api(request):
    return request.param


@pytest.fixture(scope="session")
def needs_triton():
    if not triton.is_installed():
        pytest.skip("Triton is not installed: it needs Debian 12 or Ubuntu 22.04 or later, and Python 3.11 or 3.12")
