"""The link of the console reaches its user, and no log."""

import contextlib
import os
import pty
import re
from collections.abc import Iterator

import pytest
from kit import Cluster, Process
from kit.console import ConsoleApi


@pytest.fixture
def cluster() -> Iterator[Cluster]:
    with Cluster() as cluster:
        yield cluster


def start_with_token_file(cluster: Cluster) -> tuple[Process, ConsoleApi]:
    process = cluster.start_mosectl("console", "--token-file=token")
    url = process.wait_until(lambda: re.search(r"(http://\S+)\n", process.output), "the address")[1]
    return process, ConsoleApi(cluster.run("mosectl", "console", "--token-file=token", "--print-link", url).stdout)


def test_token_file_is_private_and_lasts_until_it_is_replaced(cluster: Cluster) -> None:
    file = cluster.directory / "token"
    process, first = start_with_token_file(cluster)
    assert first.call("session")["role"] == "admin"
    assert process.stop() == 0 and first.token not in process.output
    assert file.stat().st_mode & 0o777 == 0o600
    assert start_with_token_file(cluster)[1].token == first.token
    file.write_text("Own+/=" * 6 + "\r\n", encoding="utf-16")
    _, second = start_with_token_file(cluster)
    assert second.token == "Own+/=" * 6 and second.call("session")
    second.headers = first.headers
    second.call("session", status=401)
    assert "choose another address" in cluster.run_mosectl("console", "--listen", second.address, status=1).stderr


@pytest.mark.parametrize("token", ["", "short", "two words " * 4])
def test_unsuitable_token_is_rejected(cluster: Cluster, token: str) -> None:
    (cluster.directory / "token").write_text(token)
    assert "at least 32" in cluster.run_mosectl("console", "--token-file=token", status=1).stderr


def test_up_has_a_console_in_a_terminal(cluster: Cluster) -> None:
    reader, terminal = pty.openpty()
    os.set_blocking(reader, False)
    output = bytearray()

    def is_ready() -> bool:
        with contextlib.suppress(BlockingIOError):
            output.extend(os.read(reader, 4096))
        return b"deploy with" in output

    with open(reader, "rb"), open(terminal, "wb"):
        cluster.spawn("up", "mosectl", "up", "--port=0", stdout=terminal, stderr=terminal)
        cluster.wait_until(is_ready, "`mosectl up`")
        console = ConsoleApi(output.decode())
        assert f"ready on {console.call('session')['gateway']} " in output.decode()
        assert [node["name"] for node in console.call("overview")["nodes"]] == ["node-1"]
        cluster.stop("up")


def test_up_prints_no_link_for_a_script(cluster: Cluster) -> None:
    assert not re.search("console|token", cluster.up().output)
