"""Two ranks in different network namespaces meet through PyTorch's rendezvous, and compute with Gloo."""

import os
import shutil
import signal
import sys
from pathlib import Path

from kit import Cluster, Network, fetch_text

ENGINE = Path(__file__).with_name("summing_engine.py")
HERE, THERE = Network.address(0), Network.address(1)


def test_a_sum_needs_both_ranks_and_works_again_after_one_has_ended(host_network: Network) -> None:
    with Cluster() as cluster:
        cluster.addresses |= {"member-1": f"{HERE}:7000", "agent-1": f"{HERE}:7001", "agent-2": f"{THERE}:7001"}
        cluster.admin_addresses["agent-2"] = f"{THERE}:7002"
        cluster.start_member()
        cluster.start_agent(1)
        cluster.start_agent(2, launcher=host_network.add_host(1))
        cluster.start_gateway()
        cluster.wait_until_ready()
        (source := cluster.directory / "source").mkdir()
        shutil.copy(ENGINE, source)
        command = f"{sys.executable} {ENGINE.name} {{rank}} {{leader}}:{{leader_port}} {{port}}"
        stage = {"name": "sum", "nodes": 2, "engine": command, "env": {"GLOO_SOCKET_IFNAME": Network.INTERFACE}}
        cluster.deploy({"pipeline": "sum", "source": source, "stages": [stage]})
        assert fetch_text(f"{cluster.url}/v1/3") == "33"

        ranks = cluster.status()["pipelines"][0]["replicas"]
        assert [(it["rank"], it["warnings"]) for it in ranks] == [(0, []), (1, [])]
        os.kill(ranks[1]["pid"], signal.SIGKILL)

        def has_restarted() -> bool:
            return all(it["restarts"] and it["state"] == "ready" for it in cluster.status()["pipelines"][0]["replicas"])

        cluster.wait_until(has_restarted, "both ranks to restart")
        assert fetch_text(f"{cluster.url}/v1/4") == "44"
