"""`python server.py` and `mosectl up` use the runtime that they find."""

from pathlib import Path

import pytest
from containers.nodes import Nodes
from containers.registry import CREDENTIALS, PORT, Registry
from containers.runtimes import Docker
from kit import Service, fetch_text, wait_until

SCRIPT = """
from mosec import Server

if __name__ == "__main__":
    server = Server()
    server.append_engine(image={image!r}, port={port}, route="/", num=2)
    server.run()
"""


def start_script(directory: Path, docker: Docker, image: str) -> Service:
    env = docker.variables | {"DOCKER_CONFIG": docker.registry.login}
    return Service(directory, SCRIPT.format(image=image, port=PORT), env=env)


def test_a_script_serves_an_image_and_removes_its_containers(
    docker: Docker, registry: Registry, tmp_path: Path
) -> None:
    with start_script(tmp_path, docker, registry.push("script:1", "one")) as service:
        assert fetch_text(f"{service.url}/") == "one"
        service.wait_until(lambda: len(docker.servers()) == 2, "two containers")
        assert service.stop() == 0
    assert not docker.ids()


@pytest.mark.long
def test_a_script_serves_an_image_that_is_in_no_registry(docker: Docker, registry: Registry, tmp_path: Path) -> None:
    docker.command("pull", image := registry.push("base:1", "built"))
    docker.command("commit", container := docker.command("create", image).strip(), "built-here")
    docker.command("rm", container)
    with start_script(tmp_path, docker, "built-here") as service:
        assert fetch_text(f"{service.url}/") == "built"
        assert service.stop() == 0
    assert docker.has_image("built-here")


@pytest.mark.long
def test_containers_of_a_killed_script_end_by_its_next_start(
    docker: Docker, registry: Registry, tmp_path: Path
) -> None:
    image = registry.push("script:1", "one")
    with start_script(tmp_path, docker, image):
        orphans = docker.ids()
    with start_script(tmp_path, docker, image) as service:
        wait_until(lambda: not orphans & docker.ids(), "the removal of the orphans")
        assert service.stop() == 0
    assert not docker.ids()


def test_up_serves_an_image_and_removes_its_containers(docker: Docker, registry: Registry) -> None:
    with Nodes(docker) as cluster:
        cluster.up()
        cluster.set_secret("registry", CREDENTIALS)
        cluster.serve("app", registry.push("up:1", "one"))
        assert cluster.version("app") == "one"
        cluster.stop("up")
        assert not docker.ids()
