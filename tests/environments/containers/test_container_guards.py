"""A deployer controls the inside of a container, and nothing else. All paths and sockets belong to these tests."""

import ctypes
import json
import shutil
import socket
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from containers.nodes import Nodes
from containers.registry import PASSWORD, PORT, TOKEN, Registry
from containers.runtimes import Docker, Podman, RecordingClient
from kit import call

# The version of Landlock, or -1.
LANDLOCK = ctypes.CDLL(None).syscall(444, None, 0, 1)
HIDES_SOCKETS = 9
SECRET = "made-up-value-of-a-secret"
LINES = "made-up-first-line\nmade-up-second-line\n"


@pytest.fixture(scope="module")
def client(tmp_path_factory: pytest.TempPathFactory) -> RecordingClient:
    return RecordingClient(tmp_path_factory.mktemp("client"))


@pytest.fixture(scope="module")
def shared_cluster(daemon: Docker, client: RecordingClient) -> Iterator[Nodes]:
    with Nodes(daemon, PATH=client.path, OF_THE_AGENT="made-up-value-of-the-agent") as cluster:
        cluster.start()
        yield cluster


@pytest.fixture
def cluster(shared_cluster: Nodes) -> Iterator[Nodes]:
    yield shared_cluster
    shared_cluster.delete_pipelines()
    shared_cluster.wait_for_containers(0)


@pytest.fixture(scope="module")
def image(registry: Registry) -> str:
    return registry.push("guarded:1", "one")


def only_container(cluster: Nodes) -> Any:
    """Returns the container, after checking that it has no privileges."""
    [container] = cluster.runtime.containers()
    host = container["HostConfig"]
    assert not any(host[key] for key in ("Privileged", "CapAdd", "Devices", "DeviceRequests", "VolumesFrom"))
    assert "host" not in {host[key] for key in ("NetworkMode", "PidMode", "IpcMode", "UTSMode")}
    assert "unconfined" not in str(host["SecurityOpt"])
    assert [each["HostIp"] for bindings in host["PortBindings"].values() for each in bindings] == ["127.0.0.1"]
    return container


def test_arguments_are_no_flags_of_the_runtime(cluster: Nodes, image: str, tmp_path: Path) -> None:
    arguments = [
        "--cap-add=NET_ADMIN",
        "--network=host",
        "-v",
        f"{tmp_path}:/outside",
        "--",
        f"$(touch${{IFS}}{tmp_path}/x)",
    ]
    cluster.serve("app", image, engine=" ".join(f"'{each}'" for each in arguments))
    container = only_container(cluster)
    assert container["Args"] == arguments
    assert not container["Mounts"] and not [*tmp_path.iterdir()]


def test_names_and_ports_cannot_carry_flags(cluster: Nodes, image: str) -> None:
    for name in ("--network=host", f"--network=host {image}", f"{image} --network=host", f"{image}\n-v", "dir:/x", ""):
        assert "image" in cluster.refusal("app", name)
    for port in (0, -1, 65536, f"0.0.0.0:{PORT}:{PORT}", f"{PORT}/udp", f"{PORT}-{PORT + 1}"):
        assert "port" in cluster.refusal("app", image, port=port)
    # Podman copies all variables of its client that match a name with `*`.
    for name in ("OF_THE_*", "A=B", "A\nOF_THE_AGENT", " A", "#A"):
        assert "env" in cluster.refusal("app", image, env={name: "1"})
    assert not cluster.status()["pipelines"]


def test_variables_reach_the_container_and_not_the_client(
    cluster: Nodes, image: str, client: RecordingClient, tmp_path: Path
) -> None:
    decoy = tmp_path / "decoy"
    decoy.mkdir()
    (decoy / "docker").write_text(f"#!/bin/sh\n: >{decoy}/called\n")
    (decoy / "docker").chmod(0o755)
    names = ("DOCKER_CONFIG", "DOCKER_CONTEXT", "CONTAINERS_CONF", "HOME", "LD_LIBRARY_PATH", "BASH_ENV")
    env = {name: f"{decoy}/{name}" for name in names} | {"PATH": f"{decoy}:/bin", "LINES": f"{decoy}\nOF_THE_AGENT"}
    secrets = {"DOCKER_HOST": f"unix://{decoy}/socket", "LD_PRELOAD": f"{decoy}/library.so"}
    references = {name: {"secret": name.lower().replace("_", "-")} for name in secrets}
    for name, value in secrets.items():
        cluster.set_secret(references[name]["secret"], value)
    with socket.socket(socket.AF_UNIX) as listener:
        listener.bind(f"{decoy}/socket")
        listener.listen()
        listener.setblocking(False)
        cluster.serve("app", image, env=env | references)
        with pytest.raises(BlockingIOError):
            listener.accept()

    [variables] = cluster.runtime.servers().values()
    assert (env | secrets).items() <= variables.items() and "OF_THE_AGENT" not in variables
    assert not [line for line in client.variables() if str(decoy) in line] and not (decoy / "called").exists()
    assert not only_container(cluster)["Mounts"]


def test_a_line_break_in_a_secret_copies_no_variable_of_the_agent(cluster: Nodes, image: str) -> None:
    cluster.set_secret("lines", "made-up-line\nOF_THE_AGENT")
    error = cluster.refusal("app", image, env={"LINES": {"secret": "lines"}})
    assert "secret_file" in error and "made-up-line" not in error, error


@pytest.mark.long
def test_variables_select_no_gpus_and_no_mounts(cluster: Nodes, image: str, tmp_path: Path) -> None:
    """NVIDIA's runtime reads the first variable, and the agent sets the second one for model files."""
    for name, value in {"NVIDIA_VISIBLE_DEVICES": "all", "MOSEC_MODEL_DIR": str(tmp_path)}.items():
        try:
            cluster.serve("app", image, gpus=0, env={name: value})
        except AssertionError as error:
            assert name in str(error)
            continue
        cluster.wait_for_containers(1)
        [variables] = cluster.runtime.servers().values()
        assert variables["NVIDIA_VISIBLE_DEVICES"] in ("void", "none") and not only_container(cluster)["Mounts"]


def test_model_files_mount_only_the_copy_of_the_node(cluster: Nodes, image: str) -> None:
    name = 'weights,readonly=false,"target=x":rw'
    manifest = cluster.manifest("app", image, model_files={"path": name})
    (manifest["source"] / name).write_text("cat dog")
    cluster.deploy(manifest)
    container, [variables] = only_container(cluster), cluster.runtime.servers().values()
    for mount in container["Mounts"]:
        assert not mount["RW"] and Path(mount["Source"]).resolve().parent.is_relative_to(cluster.directory / "agent-1")
    assert (
        cluster.runtime.command("exec", container["Id"], "cat", f"{variables['MOSEC_MODEL_DIR']}/{name}") == "cat dog"
    )


@pytest.mark.long
def test_model_files_outside_of_the_source_are_refused_or_uploaded(cluster: Nodes, image: str, tmp_path: Path) -> None:
    (tmp_path / "file").write_text("outside")
    (cluster.manifest("app", image)["source"] / "link").symlink_to(tmp_path)
    for path in (str(tmp_path), f"../../../..{tmp_path}", "link"):
        cluster.deploy(cluster.manifest("app", image, model_files={"path": path}), status=None)
        sources = [Path(mount["Source"]).resolve() for each in cluster.runtime.containers() for mount in each["Mounts"]]
        assert all(source.is_relative_to(cluster.directory / "agent-1") for source in sources), path


def test_secrets_appear_only_in_their_container(cluster: Nodes, image: str, client: RecordingClient) -> None:
    cluster.set_secret("token", SECRET)
    cluster.set_secret("key", LINES)
    cluster.serve("app", image, env={"TOKEN": {"secret": "token"}, "KEY": {"secret_file": "key"}})
    container, [variables] = only_container(cluster), cluster.runtime.servers().values()
    assert variables["TOKEN"] == SECRET
    assert cluster.runtime.command("exec", container["Id"], "cat", variables["KEY"]) == LINES
    assert PASSWORD not in str(container) and TOKEN not in str(container)

    # The server prints its token.
    cluster.wait_until(lambda: "the token is" in cluster.mosectl("logs", "app"), "the output of the server")
    commands = [("describe", "app"), ("status",), ("audit",), ("logs", "app")]
    texts = {command: cluster.mosectl(*command) + cluster.mosectl(*command, "--output=json") for command in commands}
    texts |= {name: daemon.output for name, daemon in cluster.daemons.items()}
    texts["command lines"] = " ".join(client.arguments())
    values = (SECRET, *LINES.split(), PASSWORD, TOKEN)
    assert not [(name, value) for name, text in texts.items() for value in values if value in text]

    cluster.mosectl("delete", "app")

    def files_with_secrets() -> list[Path]:
        files = [file for file in cluster.directory.rglob("*") if file.is_file() and file.stat().st_size < 1 << 20]
        return [file for file in files if any(value.encode() in file.read_bytes() for value in values)]

    cluster.wait_until(lambda: not files_with_secrets(), "no file with a secret", ignore=(FileNotFoundError,))


@pytest.mark.skipif(LANDLOCK < 2, reason="needs Landlock")
@pytest.mark.parametrize("isolation", ["required", pytest.param("off", marks=pytest.mark.long)])
def test_an_isolated_worker_cannot_reach_the_runtime(docker: Docker, image: str, isolation: str) -> None:
    with Nodes(docker) as cluster:
        cluster.start(agents=0)
        agent = cluster.start_node(1, f"--isolation={isolation}")
        if isolation == "required" and LANDLOCK < HIDES_SOCKETS:
            assert "can reach the daemon" in agent.result(1)
            return
        cluster.wait_until_ready()
        cluster.serve_worker("connect", "Connects")
        result = call(f"{cluster.url}/connect", str(docker.socket))
        assert result in ({"connected"} if isolation == "off" else {"EACCES", "EPERM", "ENOENT"})
        cluster.serve("app", image)
        assert cluster.version("app") == "one"


@pytest.mark.long
@pytest.mark.skipif(LANDLOCK < 2, reason="needs Landlock")
@pytest.mark.parametrize("name", ["docker", "podman"])
def test_an_isolated_pipeline_needs_its_own_login(
    name: str, registry: Registry, request: pytest.FixtureRequest, tmp_path: Path
) -> None:
    """The node has logged in, and later also has the image."""
    image, login = registry.push(f"borrowed-{name}:1", "one"), registry.login / "config.json"
    for file in (".docker/config.json", ".config/containers/auth.json"):
        (tmp_path / file).parent.mkdir(parents=True)
        shutil.copy(login, tmp_path / file)
    with Nodes(request.getfixturevalue(name)) as cluster:
        cluster.start(agents=0)
        cluster.start_node(1, "--isolation=auto", env={"HOME": tmp_path, "DOCKER_AUTH_CONFIG": login.read_text()})
        cluster.wait_until_ready()
        assert "image_secret" in cluster.refusal("first", image, image_secret=None)
        cluster.serve("owner", image)
        assert "image_secret" in cluster.refusal("other", image, image_secret=None)
        cluster.serve("partner", image)


def test_a_container_gets_no_proxy_of_the_node(docker: Docker, image: str, tmp_path: Path) -> None:
    proxy = "http://node:made-up-password@127.0.0.1:9"
    (tmp_path / "config.json").write_text(json.dumps({"proxies": {"default": {"httpProxy": proxy, "noProxy": "a"}}}))
    with Nodes(docker, DOCKER_CONFIG=tmp_path) as cluster:
        cluster.start()
        cluster.serve("app", image, env={"NO_PROXY": "b"})
        [variables] = docker.servers().values()
    assert proxy not in variables.values() and variables["NO_PROXY"] == "b"


@pytest.mark.long
def test_an_image_cannot_ask_podman_for_the_variables_of_the_agent(podman: Podman, registry: Registry) -> None:
    with Nodes(podman) as cluster:
        cluster.start()
        error = cluster.refusal("app", registry.push("curious:1", "one", Env=["PATH=/bin", registry.mark, "*"]))
    assert "NAME=VALUE" in error, error
