"""Runs the commands of docs/guides/install-compose.md in a shell. Only `FULL=1` runs those that build images again."""

import json
import os
import re
import shlex
import subprocess
import sys
import tarfile
from pathlib import Path

import pytest
from harness import (
    CLONE,
    COMPOSE,
    GATEWAYS,
    PROJECT,
    ROOT,
    all_healthy,
    compose,
    container_id,
    container_logs,
    containers,
    docker,
    eventually,
    is_network_stuck,
)
from kit import fetch, wait_until
from kit.browser import IS_INSTALLED, NOT_INSTALLED, Page, chromium
from kit.console import ConsoleApi

pytestmark = pytest.mark.usefixtures("started")
MOSECTL = "docker-compose run --rm mosectl"


def documented_commands(heading: str) -> list[str]:
    """Returns the commands in a section of the manual, including those in its sentences."""
    section = (ROOT / "docs/guides/install-compose.md").read_text().split(f"\n## {heading}\n")[1].split("\n## ")[0]
    matches = re.findall(r"^ *\$ ((?:.*\\\n)*.*)|`(docker-compose [^`]+)`", section, re.MULTILINE)
    return [block or inline for block, inline in matches]


def run(command: str) -> str:
    """Runs a command that must succeed. Returns its standard output."""
    environment = os.environ | {"PATH": f"{Path(sys.executable).parent}:{os.environ['PATH']}"}
    if command.startswith("docker-compose "):
        command = command.replace("docker-compose ", shlex.join([*COMPOSE, "--project-name", PROJECT]) + " ")
    else:
        environment = {"PATH": environment["PATH"], "HOME": str(CLONE)}
    result = subprocess.run(command, shell=True, cwd=CLONE, env=environment, input="", capture_output=True, text=True)
    assert result.returncode == 0 or is_network_stuck(result.stderr), f"{command}: {result.stdout}{result.stderr}"
    return result.stdout


def is_echo_serving() -> bool:
    return all_healthy() and all(fetch(f"{gateway}/inference", b"1").body == b"1" for gateway in GATEWAYS)


def test_first_use() -> None:
    up, up_by_name, ps, status, deploy, curl, _ = documented_commands("Start the cluster")
    agent = container_id("agent-1")
    run(up)
    run(up_by_name)
    assert container_id("agent-1") == agent
    eventually("all services are healthy", all_healthy)
    assert "healthy" in run(ps)
    assert "agent-2" in run(status)
    run(deploy)
    assert json.loads(run(curl)) == {"hello": 1}
    run(documented_commands("Common errors")[0])


def find_console() -> ConsoleApi:
    return ConsoleApi(run(documented_commands("Open the console")[0]))


@pytest.mark.skipif(not IS_INSTALLED, reason=NOT_INSTALLED)
def test_console_opens_in_a_browser() -> None:
    console = find_console()
    with chromium() as driver:
        page = Page(driver)
        page.open(f"http://{console.address}/")
        page.find("body", "mosectl console --print-link $(docker-compose port console 7480)")
        page.open(console.link)
        page.find("a", "echo")
        page.assert_clean()


def test_console_is_a_viewer_on_any_free_port_and_keeps_its_token_private() -> None:
    console, container = find_console(), containers()["console"]
    assert "viewer/mosec-console" in console.call("pipelines/echo/restart", {}, 403)["error"]
    assert container["HostConfig"]["PortBindings"] == {"7480/tcp": [{"HostIp": "127.0.0.1", "HostPort": ""}]}
    assert [mount["Name"] for mount in container["Mounts"]] == [f"{PROJECT}_console-etc"]
    assert console.token not in container_logs(container["Id"])


@pytest.mark.long
def test_backup_and_restore() -> None:
    save_keys, back_up, stop, save_data, restore, start = documented_commands("Back up and restore")
    run(save_keys)
    with tarfile.open(CLONE / "ca.tar") as archive:
        assert {"ca/ca-key.pem", "ca/secrets.key"} <= set(archive.getnames())
    run(back_up)
    run(f"{MOSECTL} delete echo")
    run(stop)
    for member in ("control-1", "control-2", "control-3"):
        run(save_data.replace("control-1", member))
        assert tarfile.is_tarfile(CLONE / f"{member}.old.tar")
        run(restore.replace("control-1", member))
    run(start)
    eventually("the deleted pipeline serves again", is_echo_serving)
    assert "echo" in run(f"{MOSECTL} status")


@pytest.mark.long
class TestLongForm:
    def test_mosectl_on_the_host(self) -> None:
        *commands, client = documented_commands("Use mosectl from the host")
        for command in commands:
            run(command)
            if "node drain" in command:
                run(command.replace("drain", "uncordon"))
            if "--build" in command:
                eventually("all services are healthy", all_healthy)
        run("python examples/ocr/pictures.py pictures && cp pictures/004.png picture.png")
        assert json.loads((CLONE / "pictures/truth.json").read_text())["004.png"]["lines"][0] in run(client)
        run("mosectl delete ocr")

    def test_data_survives_down(self) -> None:
        up, *_, down = documented_commands("Start the cluster")
        run(down)
        assert containers() == {}
        run(up)
        eventually("the pipeline serves again", is_echo_serving)

    def test_console_gets_a_new_token(self) -> None:
        old = find_console()
        for command in documented_commands("Open the console")[1:]:
            run(command)
        eventually("all services are healthy", all_healthy)
        new = find_console()
        assert new.call("whoami") and fetch(f"{new.address}/api/whoami", headers=old.headers).status == 401

    def test_console_joins_old_volumes_after_the_authority_was_replaced(self) -> None:
        rotate = "mosectl ca rotate --dir /tmp/ca -o json && mosectl ca rotate --finish --force"
        assert "console" not in compose("run", "--rm", "-T", "--entrypoint=sh", "mosectl", "-c", rotate)
        compose("rm", "--stop", "--force", "console", "console-login")
        docker("volume", "rm", f"{PROJECT}_console-etc")
        compose("up", "--detach")
        wait_until(
            lambda: find_console().call("overview")["pipelines"], "the console works", ignore=(AssertionError, OSError)
        )

    def test_gpu_file_with_a_base_image_without_python(self) -> None:
        run("echo 'MOSEC_AGENT_IMAGE=debian:bookworm-slim\nMOSEC_AGENT_PACKAGES=' >> .env")
        add_override, select_files, up, list_nodes, *_ = documented_commands("Use GPUs")
        run(add_override)
        run(select_files)
        run(up)
        eventually("the pipeline serves again", is_echo_serving)
        assert "agent-2" in run(list_nodes)
        compile_header = "echo '#include <Python.h>' | g++ $(python3-config --includes) -fsyntax-only -xc++ -"
        docker("exec", container_id("agent-1"), "sh", "-c", compile_header)
        compose("up", "--detach", "--scale", "agent-2=0")
        assert "agent-2" not in containers()
