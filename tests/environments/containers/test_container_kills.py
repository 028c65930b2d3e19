"""Kills leave no container behind, and no GPU in two containers. MOSEC_TEST_SEED selects other kills and moments."""

import contextlib
import os
import random
import re
import signal
import time
from collections import Counter
from collections.abc import Iterable
from pathlib import Path

import pytest
from containers.nodes import Nodes
from containers.registry import Registry
from containers.runtimes import Docker, RecordingClient
from kit import Load, gpu_stand_in, is_running

VICTIMS = ["agent", "agent and children", "children", "clients", "dockerd"]
GPUS = 2


def gpus_in_use(docker: Docker) -> Counter[str]:
    """Counts the containers of each GPU. One that has ended during the search may have made room for another."""
    servers = [variables for pid, variables in docker.servers().items() if is_running(pid)]
    return Counter(gpu for variables in servers for gpu in re.findall(r"GPU-[\w-]+", variables["STAND_IN_GPUS"]))


def children(parents: Iterable[int]) -> list[int]:
    lists = [file for pid in parents for file in Path(f"/proc/{pid}/task").glob("*/children")]
    return [int(pid) for file in lists for pid in file.read_text().split()]


def kill_helpers(agent: int, depth: int) -> None:
    """Kills the children of an agent, or with the depth 2 their children, which are the clients of the runtime."""
    with contextlib.suppress(FileNotFoundError, ProcessLookupError):
        pids = [agent]
        for _ in range(depth):
            pids = children(pids)
        for pid in pids:
            os.kill(pid, signal.SIGKILL)


def kill_with_children(cluster: Nodes) -> None:
    """Kills an agent as systemd does, so that no process is left to remove its containers."""
    agent = cluster.daemons["agent-1"]
    agent.process.send_signal(signal.SIGSTOP)
    kill_helpers(agent.pid, depth=1)
    cluster.kill("agent-1")


def kill(victim: str, cluster: Nodes, docker: Docker, pause: float) -> None:
    """Kills a process, and starts it again after `pause` seconds."""
    if victim in ("children", "clients"):
        kill_helpers(cluster.daemons["agent-1"].pid, depth=1 if victim == "children" else 2)
    elif victim in ("agent", "agent and children"):
        if victim == "agent":
            cluster.kill("agent-1")
        else:
            kill_with_children(cluster)
        time.sleep(pause)
        cluster.start_node()
    else:
        docker.kill("dockerd")
        time.sleep(pause)
        docker.start()


@pytest.mark.parametrize("rounds", [1, pytest.param(4, marks=pytest.mark.long)])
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
    kill_with_children(cluster)
    cluster.mosectl("delete", "app")
    assert len(cluster.runtime.servers()) == 2
    cluster.start_node()
    cluster.wait_for_containers(0)


@pytest.mark.long
def test_an_agent_finds_its_containers_after_its_identity_has_moved(cluster: Nodes, registry: Registry) -> None:
    cluster.serve("app", registry.push("orphan:1", "one"))
    [orphan] = cluster.runtime.ids()
    kill_with_children(cluster)
    moved = (cluster.directory / "agent-1-identity").rename(cluster.directory / "moved-identity")
    assert cluster.runtime.servers()
    cluster.start_node(1, f"--identity={moved}", joins=True)
    cluster.wait_until(lambda: orphan not in cluster.runtime.ids(), "the removal of the orphan")
    cluster.wait_for_version("app", "one")


@pytest.mark.long
@pytest.mark.parametrize("name", ["docker", "podman"])
def test_containers_end_with_their_agent(name: str, registry: Registry, request: pytest.FixtureRequest) -> None:
    with Nodes(request.getfixturevalue(name)) as cluster:
        cluster.start()
        cluster.serve("app", registry.push("orphan:1", "one"), replicas=2)
        cluster.kill("agent-1")
        cluster.wait_for_containers(0)


@pytest.mark.long
def test_a_client_of_a_killed_agent_starts_no_container(docker: Docker, registry: Registry, tmp_path: Path) -> None:
    client = RecordingClient(tmp_path / "client")
    with Nodes(docker, PATH=client.path, **gpu_stand_in.install(tmp_path, "ok ok")) as cluster:
        cluster.start()
        cluster.serve("app", registry.push("gpu:1", "one"), gpus=1)
        with client.holding("run"):
            cluster.mosectl("scale", "app", "app=2", "--no-wait")
            cluster.wait_until(lambda: client.arguments().count("run") == 2, "the second client")
            clients = children(children([cluster.daemons["agent-1"].pid]))
            cluster.kill("agent-1")
            cluster.start_node()
            cluster.wait_until(lambda: client.arguments().count("run") == 4, "the clients of the new agent")
            assert not [pid for pid in clients if is_running(pid)]
        cluster.wait_for_containers(2)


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

        kill_with_children(second)
        second.start_node(1)
        second.wait_until(lambda: own not in docker.ids(), "the removal of the orphan")
        second.wait_for_version("app", "shared")
        second.mosectl("delete", "app")
        second.stop("agent-1")
        assert (docker.ids(), set(docker.servers())) == (others, servers)
        assert first.version("app") == second.version("neighbor") == "shared"
    assert docker.has_image(shared) and docker.has_image(foreign)
