"""Each file gets its own network, registry and Docker. README.md describes them."""

import ctypes
import os
import shutil
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest
from containers import registry as registries
from containers.nodes import Nodes
from containers.registry import Registry
from containers.runtimes import PATH, Docker, Podman

CLONE_NEWNET = 0x40000000


def require(*programs: str) -> None:
    if missing := [name for name in programs if not shutil.which(name, path=PATH)]:
        pytest.skip(f"needs {', '.join(missing)}, which `.ci/docker` installs")


@pytest.fixture(scope="module")
def network() -> Iterator[None]:
    """Moves this thread, and all that it starts, to a network with only loopback."""
    require("dockerd", "containerd", "busybox", "ip")
    if os.geteuid() != 0:
        pytest.skip("only root can start Docker")
    registries.program()  # may need a download
    libc = ctypes.CDLL(None)
    with Path("/proc/thread-self/ns/net").open() as original:
        if libc.unshare(CLONE_NEWNET) != 0:
            pytest.skip("cannot create a network namespace")
        try:
            subprocess.run(["ip", "link", "set", "lo", "up"], env={"PATH": PATH}, check=True)
            yield
        finally:
            assert libc.setns(original.fileno(), CLONE_NEWNET) == 0


@pytest.fixture(scope="module")
def registry(network: None) -> Iterator[Registry]:
    with Registry(inherit=False) as registry:
        yield registry


@pytest.fixture(scope="module")
def daemon(registry: Registry) -> Iterator[Docker]:
    with Docker(registry) as docker:
        yield docker


@pytest.fixture
def docker(daemon: Docker) -> Iterator[Docker]:
    """The daemon of this file, without the containers of earlier tests."""
    yield daemon
    daemon.remove_containers()


@pytest.fixture
def podman(registry: Registry) -> Iterator[Podman]:
    require("podman", "runc")
    with Podman(registry) as podman:
        yield podman


@pytest.fixture
def cluster(docker: Docker) -> Iterator[Nodes]:
    """A running cluster with one agent."""
    with Nodes(docker) as cluster:
        cluster.start()
        yield cluster
