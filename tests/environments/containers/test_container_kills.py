"""Kills leave no container behind, and no GPU in two containers. MOSEC_TEST_SEED selects other kills and moments."""

import contextlib
import os
import random
import re
import signal
import time
from collections import Counter
from pathlib import Path

import pytest
from containers.nodes import Nodes
from containers.registry import Registry
from containers.runtimes import Docker, RecordingClient
from kit import Load, gpu_stand_in, is_running

VICTIMS = ["agent", "clients", "dockerd"]
GPUS = 2


def gpus_in_use(docker: Docker) -> Counter[str]:
    """Counts the containers of each GPU. One that has ended during the search may have made room for another."""
    servers = [variables for pid, variables in docker.servers().items() if is_running(pid)]
    return Counter(gpu for variables in servers for gpu in re.findall(r"GPU-[\w-]+", variables["STAND_IN_GPUS"]))


def kill_clients(agent: int) -> None:
    for stat in Path("/proc").glob("[0-9]*/stat"):
        with contextlib.suppress(OSError):
            if int(stat.read_text().rpartition(")")[2].split()[1]) == agent:
                os.kill(int(stat.parent.name), signal.SIGKILL)


def kill(victim: str, cluster: Nodes, docker: Docker, pause: float) -> None:
    """Kills a process, and starts it again after `pause` seconds."""
    if victim == "clients":
        kill_clients(cluster.daemons["agent-1"].pid)
    elif victim == "agent":
        cluster.kill("agent-1")
        time.sleep(pause)
        cluster.start_node()
    else:
        docker.kill("dockerd")
        time.sleep(pause)
        docker.start()


@pytest.mark.parametrize("rounds", [1, pytest.param(6, marks=pytest.mark.long)])
def test_kills_at_random_moments(docker: Docker, registry: Registry, tmp_path: Path, rounds: int) -> None:
    chance = random.Random(f"{os.environ.get('MOSEC_TEST_SEED', 0)} {rounds}")
    client = RecordingClient(tmp_path / "client")
    with Nodes(docker, PATH=client.path, **gpu_stand_in.install(tmp_path, "ok " * GPUS)) as cluster:
        cluster.start()
        cluster.serve("app", registry.push("gpu:1", "one"), gpus=1, replicas=GPUS)
        assert list(gpus_in_use(docker).values()) == [1] * GPUS

        def has_recovered() -> bool:
            is_ready = [each["state"] for each in cluster.replicas("app")] == ["ready"] * GPUS
            return is_ready and cluster.version("app") == "one" and len(docker.ids()) == len(docker.servers()) == GPUS

        def check_gpus() -> None:
            assert not [gpu for gpu, count in gpus_in_use(docker).items() if count > 1], "two containers have one GPU"

        with Load(check_gpus, pause=0.1) as watch:
            for _ in range(rounds):
                before = docker.ids()
                # Each kill but the first meets a node that still recovers.
                for victim in chance.sample(VICTIMS, len(VICTIMS)):
                    print(f"killing {victim}")
                    kill(victim, cluster, docker, chance.uniform(0, 1))
                    time.sleep(chance.uniform(0, 1.5))
                watch.wait_until(lambda old=before: not old & docker.ids(), "the removal of the old containers")
                watch.wait_until(has_recovered, "a container for each replica", ignore=(AssertionError,))
        cluster.delete_pipelines()
        cluster.wait_for_containers(0)


@pytest.mark.long
def test_a_container_gets_all_its_gpus_in_one_request(docker: Docker, registry: Registry, tmp_path: Path) -> None:
    client = RecordingClient(tmp_path / "client")
    with Nodes(docker, PATH=client.path, **gpu_stand_in.install(tmp_path, "ok ok")) as cluster:
        cluster.start()
        cluster.serve("app", registry.push("gpu:1", "one"), gpus=2)
        [variables] = docker.servers().values()
        # Docker reads the value as a line of CSV.
        assert re.fullmatch(r'"device=GPU-[\w-]+,GPU-[\w-]+"', variables["STAND_IN_GPUS"])


@pytest.mark.long
def test_containers_of_a_deleted_pipeline_end_when_their_agent_returns(cluster: Nodes, registry: Registry) -> None:
    cluster.serve("app", registry.push("orphan:1", "one"), replicas=2)
    cluster.kill("agent-1")
    cluster.mosectl("delete", "app")
    cluster.start_node()
    cluster.wait_for_containers(0)


def test_an_agent_leaves_other_containers_and_images_alone(docker: Docker, registry: Registry) -> None:
    shared, foreign = registry.push("shared:1", "shared"), registry.push("foreign:1", "foreign")
    docker.command("run", "--detach", foreign)
    docker.command("create", foreign)
    docker.command("pull", shared)
    # The clusters have the same name, and so have their agents and pipelines.
    with Nodes(docker) as first, Nodes(docker) as second:
        first.start()
        first.serve("app", shared)
        second.start(agents=2)
        second.serve("neighbor", shared, node_selector={"node": "agent-2"})
        others, servers = docker.ids(), set(docker.servers())
        second.serve("app", shared, node_selector={"node": "agent-1"})
        [own] = docker.ids() - others

        second.kill("agent-1")
        second.start_node(1)
        second.wait_until(lambda: own not in docker.ids(), "the removal of the orphan")
        second.wait_for_version("app", "shared")
        second.mosectl("delete", "app")
        second.stop("agent-1")
        assert (docker.ids(), set(docker.servers())) == (others, servers)
        assert first.version("app") == second.version("neighbor") == "shared"
    assert docker.has_image(shared) and docker.has_image(foreign)
