"""Starts clusters of this project, and Ray Serve."""

import contextlib
from collections.abc import Iterator
from pathlib import Path

from kit import ROOT, Cluster, Sandbox, fetch, free_port
from shapes import Layout, Shape, idle_manifest, manifest

RAY_SERVICE = Path(__file__).resolve().with_name("ray_chain.py")


@contextlib.contextmanager
def start_cluster(venv: Path, layout: Layout) -> Iterator[Cluster]:
    with Cluster(programs=venv.absolute() / "bin", env={"PYTHONPATH": None}) as cluster:
        cluster.start_member()
        roles = ["cpu"] * layout.cpu_nodes + ["model"] * layout.model_nodes
        for number, role in enumerate(roles, start=1):
            cluster.start_agent(number, f"--label=role={role}")
        for number in range(1, layout.gateways + 1):
            cluster.start_gateway(number, "--job-store=jobs.db")
        cluster.wait_until_ready()
        if layout.cpu_nodes:
            cluster.deploy(idle_manifest(layout))
        yield cluster
        cluster.assert_running()


def deploy(cluster: Cluster, name: str, shape: Shape) -> list[str]:
    """Returns the addresses of the gateways, each as often as its share of the traffic."""
    cluster.deploy(manifest(name, shape))
    addresses = (url.removeprefix("http://") for url in cluster.urls)
    return [address for address, share in zip(addresses, shape.traffic, strict=True) for _ in range(share)]


@contextlib.contextmanager
def start_ray(venv: Path, form: str, shape: Shape) -> Iterator[list[str]]:
    """Yields the address of the chain."""
    port = free_port()
    address, flags = f"127.0.0.1:{port}", [f"--port={port}", f"--replicas={shape.places}", f"--form={form}"]
    with Sandbox(programs=venv.absolute() / "bin", env={"PYTHONPATH": ROOT / "bench/support"}) as sandbox:
        ray = sandbox.spawn("ray", "python", RAY_SERVICE, *flags, start_new_session=True)
        ray.wait_until(
            lambda: fetch(address, b'{"work": 0}').status == 200, "Ray Serve", ignore=(OSError,), timeout=300
        )
        yield [address]
        sandbox.assert_running()
