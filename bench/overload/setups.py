"""Starts service/server.py as a script, or on a cluster with two gateways and two nodes."""

import contextlib
import secrets
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import NamedTuple

from kit import Cluster, fetch, free_address

SCRIPT = Path(__file__).resolve().parent / "service/server.py"
# Gets no requests, but links the nodes in both directions.
IDLE_PIPELINE = {
    "pipeline": "idle",
    "source": SCRIPT.parent,
    "stages": [{"name": name, "worker": "server:Sleep", "replicas": 2} for name in ("first", "second")],
    "routes": [{"path": "/idle"}],
}


class Service(NamedTuple):
    #: An address that is repeated gets more requests.
    addresses: list[str]
    keys: list[str]
    #: Returns the text of `mosectl status`. `None` for a script.
    status: Callable[[], str] | None = None


def start_script(sandbox: Cluster, key_count: int) -> Service:
    address, keys = free_address(), [secrets.token_hex(16) for _ in range(key_count)]
    host, port = address.split(":")
    flags = [f"--address={host}", f"--port={port}"]
    if keys:
        (sandbox.directory / "keys").write_text("\n".join(keys))
        flags.append(f"--keys-file={sandbox.directory / 'keys'}")
    sandbox.spawn("script", "python", SCRIPT, *flags, cwd=SCRIPT.parent)
    sandbox.wait_until(lambda: fetch(f"{address}/healthz").status == 200, "a healthy script", ignore=(OSError,))
    return Service([address], keys)


def start_cluster(cluster: Cluster, key_count: int) -> Service:
    cluster.start(agents=2, gateways=2)
    keys = [cluster.mosectl("key", "create", f"--name=key-{number}") for number in range(key_count)]
    cluster.deploy(IDLE_PIPELINE)
    cluster.deploy(SCRIPT, *(["--keys=required"] if keys else []))
    busy, quiet = (url.removeprefix("http://") for url in cluster.urls)
    return Service([busy, busy, busy, quiet], keys, lambda: cluster.mosectl("status"))


SETUPS = {"script": start_script, "cluster": start_cluster}


@contextlib.contextmanager
def serve(venv: Path, setup: str, shape: str, key_count: int) -> Iterator[Service]:
    with Cluster(programs=venv.absolute() / "bin", env={"SHAPE": shape, "PYTHONPATH": None}) as sandbox:
        yield SETUPS[setup](sandbox, key_count)
        sandbox.assert_running()
