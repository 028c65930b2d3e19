"""Two ranks in different network namespaces meet through PyTorch's rendezvous, and compute with Gloo."""

import ctypes
import os
import shutil
import signal
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest
from kit import Cluster, fetch_text, wait_until

CLONE_NEWNET = 0x40000000
ENGINE = Path(__file__).with_name("summing_engine.py")
HERE, THERE = "10.9.0.1", "10.9.0.2"


def ip(arguments: str, launcher: tuple[str, ...] = ()) -> None:
    subprocess.run([*launcher, "ip", *arguments.split()], check=True)


@pytest.fixture
def other_host() -> Iterator[tuple[str, ...]]:
    """Moves this thread to a new network, which is linked only with a second one. Returns a launcher for that."""
    libc = ctypes.CDLL(None)
    if sys.platform != "linux" or not shutil.which("ip"):
        pytest.skip("needs Linux and the program ip")
    own_network = Path("/proc/thread-self/ns/net")
    with own_network.open() as original:
        if libc.unshare(CLONE_NEWNET) != 0:
            pytest.skip("cannot create a network namespace")
        holder = subprocess.Popen(["unshare", "--net", "cat"], stdin=subprocess.PIPE)
        try:
            network = Path(f"/proc/{holder.pid}/ns/net")
            wait_until(lambda: network.readlink() != own_network.readlink(), "the second network")
            launcher = ("nsenter", f"--net={network}")
            ip(f"link add ranks type veth peer name ranks netns {holder.pid}")
            for address, side in ((HERE, ()), (THERE, launcher)):
                for arguments in (f"address add {address}/24 dev ranks", "link set ranks up", "link set lo up"):
                    ip(arguments, side)
            yield launcher
        finally:
            holder.communicate()
            assert libc.setns(original.fileno(), CLONE_NEWNET) == 0


def test_a_sum_needs_both_ranks_and_works_again_after_one_has_ended(other_host: tuple[str, ...]) -> None:
    with Cluster() as cluster:
        cluster.addresses |= {"member-1": f"{HERE}:7000", "agent-1": f"{HERE}:7001", "agent-2": f"{THERE}:7001"}
        cluster.admin_addresses["agent-2"] = f"{THERE}:7002"
        cluster.start_member()
        cluster.start_agent(1)
        cluster.start_agent(2, launcher=other_host)
        cluster.start_gateway()
        cluster.wait_until_ready()
        (source := cluster.directory / "source").mkdir()
        shutil.copy(ENGINE, source)
        command = f"{sys.executable} {ENGINE.name} {{rank}} {{leader}}:{{leader_port}} {{port}}"
        stage = {"name": "sum", "nodes": 2, "engine": command, "env": {"GLOO_SOCKET_IFNAME": "ranks"}}
        cluster.deploy({"pipeline": "sum", "source": source, "stages": [stage]})
        assert fetch_text(f"{cluster.url}/v1/3") == "33"

        ranks = cluster.status()["pipelines"][0]["replicas"]
        assert [(it["rank"], it["warnings"]) for it in ranks] == [(0, []), (1, [])]
        os.kill(ranks[1]["pid"], signal.SIGKILL)

        def has_restarted() -> bool:
            return all(it["restarts"] and it["state"] == "ready" for it in cluster.status()["pipelines"][0]["replicas"])

        cluster.wait_until(has_restarted, "both ranks to restart")
        assert fetch_text(f"{cluster.url}/v1/4") == "44"
