"""Images get the features of other engines."""

import json
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path
from typing import Any

import psutil
import pytest
from containers.nodes import Nodes
from containers.registry import ARCHITECTURE, OTHER_ARCHITECTURE, PORT, Registry
from containers.runtimes import Docker, Podman, RecordingClient
from kit import Load, fetch, fetch_text

MIB = 1 << 20


@pytest.mark.parametrize("name", ["docker", pytest.param("podman", marks=pytest.mark.long)])
def test_no_request_fails_during_an_update_a_rollback_and_a_drain(
    name: str, registry: Registry, request: pytest.FixtureRequest
) -> None:
    shop = registry.push("team/shop:latest", "shop-1")
    blog = registry.push_list("blog:1", "blog-1", OTHER_ARCHITECTURE, ARCHITECTURE)
    with Nodes(request.getfixturevalue(name)) as cluster:
        cluster.start(agents=2, gateways=2)
        cluster.serve("shop", shop, replicas=2)
        cluster.serve("blog", blog, replicas=2)
        cluster.wait_for_containers(4)
        assert cluster.version("other") == "MOSEC service"
        # Only the digest of the list suits the nodes of all processors.
        assert registry.digest(blog) in cluster.mosectl("describe", "blog")

        def responds(pipeline: str, gateway: int) -> bool:
            return cluster.version(pipeline, gateway).startswith(pipeline)

        with Load(*(partial(responds, each, gateway) for each in ("shop", "blog") for gateway in (0, 1))) as load:
            same = cluster.manifest("shop", shop, replicas=2)
            assert not json.loads(cluster.deploy(same, "--if-changed", "--output=json"))["changed"]
            registry.push("team/shop:latest", "shop-2")
            assert json.loads(cluster.deploy(same, "--if-changed", "--output=json"))["changed"]
            assert {cluster.version("shop", gateway) for gateway in (0, 1)} == {"shop-2"}

            cluster.mosectl("rollback", "shop")
            assert {cluster.version("shop", gateway) for gateway in (0, 1)} == {"shop-1"}

            cluster.mosectl("node", "drain", "agent-1")
            assert {each["node"] for each in cluster.replicas("shop") + cluster.replicas("blog")} == {"agent-2"}
            cluster.wait_for_containers(4)
            load.wait_for_responses(5)
        assert cluster.version("shop") == "shop-1"
        cluster.delete_pipelines()
        cluster.wait_for_containers(0)


@pytest.mark.long
def test_podman_mounts_model_files_and_secrets(podman: Podman, registry: Registry) -> None:
    with Nodes(podman) as cluster:
        cluster.start()
        cluster.set_secret("key", "made-up-key")
        settings = {"model_files": {"path": "labels"}, "env": {"KEY": {"secret_file": "key"}}}
        manifest = cluster.manifest("app", registry.push("mounts:1", "one"), **settings)
        (manifest["source"] / "labels").write_text("cat dog ")
        cluster.deploy(manifest)
        [container], [variables] = podman.ids(), podman.servers().values()
        files = f"{variables['MOSEC_MODEL_DIR']}/labels", variables["KEY"]
        assert podman.command("exec", container, "cat", *files) == "cat dog made-up-key"


def test_a_container_gets_its_arguments_files_and_limits(cluster: Nodes, docker: Docker, registry: Registry) -> None:
    image = registry.push("settings:1", "one", ports=(PORT, 9090), Volumes={"/cache": {}})
    settings = {"engine": "--model {model_dir} --port {port} 'two words'", "model_files": {"path": "weights"}}
    env = {"PLAIN": ' a "b" #c ', "LINES": "first\nHOME", "EMPTY": ""}
    manifest = cluster.manifest("app", image, port=PORT, memory="64MiB", cpus=0.5, env=env, **settings)
    (manifest["source"] / "weights").mkdir()
    (manifest["source"] / "weights/labels.txt").write_text("cat dog")
    cluster.deploy(manifest)

    [container], [variables] = docker.containers(), docker.servers().values()
    directory, limits = variables["MOSEC_MODEL_DIR"], container["HostConfig"]
    assert container["Args"] == ["--model", directory, "--port", str(PORT), "two words"]
    assert env.items() <= variables.items() and variables["PATH"] == "/bin"
    assert docker.command("exec", container["Id"], "cat", f"{directory}/labels.txt") == "cat dog"
    assert not [mount for mount in container["Mounts"] if mount["Type"] == "bind" and mount["RW"]]
    assert (limits["Memory"], limits["NanoCpus"]) == (64 * MIB, 500_000_000)
    assert limits["ShmSize"] >= 64 * MIB
    published = {port: [each["HostIp"] for each in hosts] for port, hosts in limits["PortBindings"].items()}
    assert published == {f"{PORT}/tcp": ["127.0.0.1"]}

    expected = {("stdout", "version one starts"), ("stderr", "the token is missing")}
    cluster.wait_until(
        lambda: expected <= {(each["stream"], each["text"]) for each in cluster.json("logs", "app")}, "logs"
    )

    cluster.mosectl("delete", "app")
    cluster.wait_for_containers(0)
    cluster.wait_until(lambda: not docker.command("volume", "ls", "--quiet"), "no volume")


def test_requests_do_not_pass_the_proxy_of_docker(cluster: Nodes, docker: Docker, registry: Registry) -> None:
    cluster.serve("app", registry.push("direct:1", "one"))
    children = psutil.Process(docker.daemons["dockerd"].pid).children()
    [proxy] = [child for child in children if child.name() == "docker-proxy"]
    proxy.kill()
    assert cluster.version("app") == "one"
    assert [(each["restarts"], each["warnings"]) for each in cluster.replicas("app")] == [(0, [])]


def test_keys_jobs_and_scaling_to_zero(cluster: Nodes, registry: Registry) -> None:
    manifest = cluster.manifest("app", registry.push("idle:1", "one")) | {"keys": "required", "idle_timeout": "1s"}
    manifest["routes"][0]["jobs"] = True
    headers = {"Host": "app.test", "Authorization": f"Bearer {cluster.mosectl('key', 'create', '--name=client')}"}
    cluster.deploy(manifest)
    assert fetch(f"{cluster.url}/", headers={"Host": "app.test"}).status == 401

    cluster.wait_for_containers(0)
    assert fetch_text(f"{cluster.url}/", headers=headers) == "one"

    job = fetch(f"{cluster.url}/cgi-bin/echo", b"work", headers | {"Prefer": "respond-async"})
    assert job.status == 202, job
    result = f"{cluster.url}/mosec/jobs/{json.loads(job.body)['id']}/result"
    assert (
        cluster.wait_until(lambda: fetch_text(result, headers=headers), "a result", ignore=(AssertionError,)) == "work"
    )


@pytest.mark.long
def test_only_nodes_that_opt_in_run_images(docker: Docker, registry: Registry) -> None:
    image = registry.push("opt-in:1", "one")
    with Nodes(docker) as cluster, ThreadPoolExecutor() as threads:
        cluster.start(agents=0)
        cluster.start_agent(1)
        cluster.wait_until_ready()
        deployment = threads.submit(cluster.serve, "app", image, replicas=2)
        cluster.wait_until(lambda: "--containers" in cluster.mosectl("status"), "the reason in the status")
        cluster.start_node(2)
        deployment.result()
        assert [each["node"] for each in cluster.replicas("app")] == ["agent-2"] * 2


@pytest.mark.long
def test_a_pull_is_a_phase_outside_of_the_start_timeout(docker: Docker, registry: Registry, tmp_path: Path) -> None:
    client = RecordingClient(tmp_path)
    with Nodes(docker, PATH=client.path) as cluster, ThreadPoolExecutor() as threads:

        def long_starts() -> list[Any]:
            return [each for each in cluster.replicas("app") if (each["start"] or {}).get("seconds", 0) > 9]

        cluster.start()
        with client.holding("pull"):
            deployment = threads.submit(cluster.serve, "app", registry.push("slow:1", "slow"), start_timeout="8s")
            [replica] = cluster.wait_until(long_starts, "a start that has exceeded its timeout")
        assert "pulling" in replica["start"]["last_line"] and replica["failed_starts"] == 0
        deployment.result()
        assert cluster.version("app") == "slow"


@pytest.mark.long
@pytest.mark.parametrize("name", ["docker", "podman"])
def test_a_node_removes_only_the_images_that_it_has_pulled_for_itself(
    name: str, registry: Registry, request: pytest.FixtureRequest
) -> None:
    runtime = request.getfixturevalue(name)
    earlier, later, own = images = [registry.push(f"{each}:1", each) for each in ("earlier", "later", "own")]
    runtime.command("pull", earlier)
    with Nodes(runtime) as cluster:
        cluster.start()
        for number, image in enumerate(images):
            cluster.serve(f"app-{number}", image)
        runtime.command("pull", later)
        pinned = f"{own.removesuffix(':1')}@{registry.digest(own)}"
        assert runtime.has_image(pinned)
        for number in range(len(images)):
            cluster.mosectl("delete", f"app-{number}")
            cluster.wait_for_containers(len(images) - number - 1)
        cluster.wait_until(lambda: not runtime.has_image(pinned), "the removal of the image")
    assert runtime.has_image(earlier) and runtime.has_image(later)
