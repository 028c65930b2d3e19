"""The containers of a replica with `nodes` share the network of their hosts, but only with the operator's consent."""

import json

from containers.nodes import Nodes
from containers.runtimes import Docker

# Rank 0 serves the version only after rank 1 has sent it to the leader's port. Without `-e`, the listener would close
# its side of the connection at once, and rank 1 could then end before it has sent anything.
RECEIVE = "busybox nc -l -p {leader_port} -e busybox dd of=/dev/shm/index.html"
FIRST = f"'{RECEIVE}; httpd -f -p 127.0.0.1:{{port}} -h /dev/shm'"
OTHER = "'until echo rank {rank} | busybox nc {leader} {leader_port}; do busybox sleep 0.1; done; busybox sleep 600'"


def test_only_nodes_with_the_flag_give_containers_their_network(docker: Docker) -> None:
    image = docker.registry.push("ranks:1", "unused", ports=(), Entrypoint=["/bin/sh", "-c"])
    settings = {"nodes": 2, "engine": FIRST, "other_nodes": OTHER, "health": "/"}
    with Nodes(docker) as cluster:
        cluster.start(agents=0)
        cluster.start_node(1, "--containers-host-network")
        cluster.start_node(2)
        cluster.wait_until_ready()
        file = cluster.directory / "ranks.yaml"
        file.write_text(json.dumps(cluster.manifest("ranks", image, **settings), default=str))
        plan = cluster.json("plan", file, env={"DOCKER_CONFIG": docker.registry.login}, status=None)
        assert "agent-2 keeps containers off its network" in plan["unplaced"][0]

        # The label attracts a rank, but gives no permission.
        cluster.stop("agent-2")
        cluster.start_node(2, "--label=containers-host-network=true")
        cluster.wait_until_ready()
        assert "needs the network of this host" in cluster.refusal("ranks", image, **settings)
        assert not docker.ids()

        cluster.stop("agent-2")
        cluster.start_node(2, "--containers-host-network")
        cluster.wait_until_ready()
        cluster.serve("ranks", image, **settings)
        assert cluster.version("ranks") == "rank 1\n"

        # A stage without `nodes` keeps its own network on the same nodes.
        cluster.serve("single", docker.registry.push("single:1", "1"))
        modes = {
            (it["Config"]["Labels"]["mosec.pipeline"], it["HostConfig"]["NetworkMode"]) for it in docker.containers()
        }
        assert {name for name, mode in modes if mode == "host"} == {"ranks"}
        cluster.delete_pipelines()
        cluster.wait_for_containers(0)
