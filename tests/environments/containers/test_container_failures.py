"""Wrong images and settings, and outages of the registry and the runtime."""

import os
import re
import signal

import pytest
from containers.nodes import Nodes
from containers.registry import OTHER_ARCHITECTURE, PORT, Registry
from containers.runtimes import Docker
from kit import Load, call


def test_the_old_revision_serves_if_the_name_or_the_credentials_are_wrong(cluster: Nodes, registry: Registry) -> None:
    cluster.serve("app", registry.push("private:1", "one"))
    cluster.set_secret("wrong", "deployer:other-made-up-password")
    with Load(lambda: cluster.version("app") == "one"):
        missing = cluster.refusal("app", f"{registry.address}/private:missing")
        assert "private:missing" in missing and re.search("not found|unknown|404|has no", missing), missing
        denied = cluster.refusal("app", registry.push("private:2", "two"), image_secret="wrong")
        assert "unauthorized" in denied.lower() and "other-made-up-password" not in denied, denied
    cluster.wait_for_containers(1)


@pytest.mark.long
def test_a_pull_without_credentials_names_the_setting(cluster: Nodes, registry: Registry) -> None:
    assert "image_secret" in cluster.refusal("app", registry.push("private:3", "three"), image_secret=None)


@pytest.mark.long
def test_the_old_revision_serves_if_the_image_is_for_another_processor(cluster: Nodes, registry: Registry) -> None:
    cluster.serve("app", registry.push("processor:1", "one"))
    with Load(lambda: cluster.version("app") == "one"):
        single = registry.push("processor:single", "two", architecture=OTHER_ARCHITECTURE)
        assert OTHER_ARCHITECTURE in cluster.refusal("app", single)
        listed = registry.push_list("processor:list", "two", OTHER_ARCHITECTURE)
        assert re.search(f"no matching manifest|{OTHER_ARCHITECTURE}", cluster.refusal("app", listed))


@pytest.mark.long
@pytest.mark.parametrize("ports", [(), (PORT, 9090)])
def test_a_port_is_needed_unless_the_image_exposes_one(
    cluster: Nodes, registry: Registry, ports: tuple[int, ...]
) -> None:
    error = cluster.refusal("app", registry.push("ports:1", "one", ports=ports))
    assert "`port`" in error and all(str(port) in error for port in ports), error


@pytest.mark.parametrize("name", ["docker", pytest.param("podman", marks=pytest.mark.long)])
def test_a_server_on_loopback_fails_without_a_timeout(
    name: str, registry: Registry, request: pytest.FixtureRequest
) -> None:
    with Nodes(request.getfixturevalue(name)) as cluster:
        cluster.start()
        error = cluster.refusal("app", registry.push("deaf:1", "one"), env={"LISTEN": f"127.0.0.1:{PORT}"})
    assert f"listens on 127.0.0.1:{PORT}" in error and "0.0.0.0" in error, error


@pytest.mark.long
def test_another_port_is_named_before_the_start_fails(cluster: Nodes, registry: Registry) -> None:
    error = cluster.refusal("app", registry.push("deaf:1", "one"), env={"LISTEN": "0.0.0.0:9090"}, start_timeout="12s")
    during, _, end = error.partition("not ready within 12s")
    assert all(f"listens on 0.0.0.0:9090, but `port` is {PORT}" in part for part in (during, end)), error


@pytest.mark.long
def test_a_node_with_the_image_warns_of_a_malformed_login(cluster: Nodes, registry: Registry) -> None:
    cluster.serve("first", image := registry.push("malformed:1", "one"))
    cluster.set_secret("token", "made-up-token")
    cluster.serve("second", image, image_secret="token")
    [[of_first], [of_second]] = cluster.replicas("first"), cluster.replicas("second")
    assert not of_first["warnings"] and "expected USER:PASSWORD" in of_second["warnings"][0]
    assert "made-up-token" not in cluster.mosectl("status")


@pytest.mark.long
def test_a_denial_in_a_container_gets_no_hint_about_isolation(docker: Docker, registry: Registry) -> None:
    image = registry.push("denied:1", "one", Entrypoint=["/bin/busybox", "sh", "-c", "echo Permission denied; exit 1"])
    with Nodes(docker) as cluster:
        cluster.start(agents=0)
        cluster.start_node(1, "--isolation=auto")
        cluster.wait_until_ready()
        output = cluster.refusal("app", image) + cluster.mosectl("logs", "app")
        assert "Permission denied" in output and "--worker-write" not in output, output


@pytest.mark.long
def test_the_status_warns_of_a_frozen_container(cluster: Nodes, docker: Docker, registry: Registry) -> None:
    cluster.serve("app", registry.push("frozen:1", "one"), replicas=2)
    # Data that it has sent shortly before must not hide the silence.
    with Load(lambda: cluster.version("app") == "one") as load:
        load.wait_for_responses(30)
    docker.command("pause", frozen := min(docker.ids()))
    cluster.wait_until(lambda: "was silent for" in cluster.mosectl("status"), "the warning")
    assert sorted(len(each["warnings"]) for each in cluster.replicas("app")) == [0, 1]
    docker.command("unpause", frozen)
    cluster.wait_until(lambda: "was silent for" not in cluster.mosectl("status"), "the end of the warning")
    assert frozen in docker.ids()


@pytest.mark.long
def test_a_server_that_never_listens_gets_both_causes(cluster: Nodes, registry: Registry) -> None:
    image = registry.push("mute:1", "one", Entrypoint=["/bin/busybox", "sleep", "600"])
    error = cluster.refusal("app", image, start_timeout="2s")
    assert "0.0.0.0" in error and str(PORT) in error and "`port`" in error, error


def test_a_start_does_not_wait_for_a_lost_health_check(cluster: Nodes, registry: Registry) -> None:
    """Podman 5 loses the connections that arrive before its network is ready."""
    cluster.serve("app", registry.push("late:1", "one"), env={"IGNORE_FIRST_REQUEST": "1"}, timeout="10m")
    assert cluster.version("app") == "one"


def test_a_kill_for_memory_is_reported(cluster: Nodes, docker: Docker, registry: Registry) -> None:
    """Docker misses such a kill if it comes right after the start, and sometimes if it handles the exit first."""
    cluster.serve("app", registry.push("hungry:1", "one"), memory="32MiB")

    def exhaust_memory() -> str:
        (before,) = cluster.replicas("app")
        docker.command("kill", "--signal=USR1", *docker.ids())

        def find_restarted() -> list[dict]:
            return [it for it in cluster.replicas("app") if it["state"] == "ready" and it["pid"] != before["pid"]]

        error = cluster.wait_until(find_restarted, "a restart")[0]["last_error"]
        assert "`memory` is 32.0 MiB" in error
        cluster.wait_for_containers(1)
        return error

    cluster.wait_until(lambda: "out of memory" in exhaust_memory(), "Docker to name the reason")


@pytest.mark.long
def test_another_kill_is_not_blamed_on_memory(cluster: Nodes, docker: Docker, registry: Registry) -> None:
    cluster.serve("app", registry.push("killed:1", "one"), memory="32MiB")
    docker.command("kill", *docker.ids())
    error = cluster.wait_until(lambda: cluster.replicas("app")[0]["last_error"], "an error")
    assert "out of memory" not in error
    cluster.wait_for_version("app", "one")
    cluster.wait_for_containers(1)


@pytest.mark.long
def test_a_server_that_ignores_sigterm_is_removed(cluster: Nodes, docker: Docker, registry: Registry) -> None:
    cluster.serve("app", registry.push("stubborn:1", "one"), env={"IGNORE_SIGTERM": "1"})
    cluster.stop("agent-1")
    assert not docker.ids()


def test_a_node_that_has_the_image_needs_no_registry(cluster: Nodes, docker: Docker, registry: Registry) -> None:
    cluster.serve("app", registry.push("cached:1", "one"))
    registry.kill("registry")
    try:
        cluster.stop("agent-1")
        assert not docker.ids()
        cluster.start_node()
        cluster.wait_until_ready()
        cluster.mosectl("scale", "app", "app=2")
        cluster.wait_for_version("app", "one")
        cluster.wait_for_containers(2)
    finally:
        registry.start()


@pytest.mark.long
def test_replicas_return_after_a_restart_of_the_runtime(cluster: Nodes, docker: Docker, registry: Registry) -> None:
    cluster.serve("app", registry.push("restart:1", "one"))
    cluster.serve_worker("echo", "Echo")
    with Load(lambda: call(f"{cluster.url}/echo", 1) == 1) as load:
        docker.stop("dockerd")
        try:
            load.wait_until(lambda: cluster.replicas("app")[0]["last_error"], "a failed replica")
        finally:
            docker.start()
        cluster.wait_for_version("app", "one")
        cluster.wait_for_containers(1)


@pytest.mark.long
def test_other_pipelines_work_while_the_runtime_hangs(cluster: Nodes, docker: Docker, registry: Registry) -> None:
    cluster.serve("app", registry.push("hang:1", "one"))
    cluster.serve_worker("echo", "Echo")
    [server] = docker.servers()
    with Load(lambda: call(f"{cluster.url}/echo", 1) == 1) as load:
        docker.daemons["dockerd"].process.send_signal(signal.SIGSTOP)
        try:
            os.kill(server, signal.SIGKILL)
            load.wait_until(lambda: cluster.replicas("app")[0]["state"] != "ready", "a failed replica")
            cluster.serve_worker("echo", "Echo", replicas=2)
        finally:
            docker.daemons["dockerd"].process.send_signal(signal.SIGCONT)
        cluster.wait_for_version("app", "one")
        cluster.wait_for_containers(1)


@pytest.mark.long
def test_an_agent_that_starts_before_its_runtime_serves_workers(
    cluster: Nodes, docker: Docker, registry: Registry
) -> None:
    cluster.serve("app", registry.push("boot:1", "one"))
    cluster.stop("agent-1")
    docker.stop("dockerd")
    try:
        cluster.start_node()
        cluster.wait_until_ready()
        cluster.serve_worker("echo", "Echo")
    finally:
        docker.start()
    cluster.wait_for_version("app", "one")
