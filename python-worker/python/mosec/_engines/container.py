"""Starts an engine in a container, with the options that the node agent has built. The agent also removes it."""

import contextlib
import subprocess

from mosec._spec import ContainerSpec


def start(container: ContainerSpec, host_port: int, arguments: list[str], directory: str) -> subprocess.Popen[bytes]:
    """Returns the client of the runtime. It passes on the output, the exit code and SIGTERM."""
    publish = f"--publish=127.0.0.1:{host_port}:{container['port']}"
    # Runtimes read no options after the image. Podman creates files in its directory.
    command = [*container["options"], publish, container["image"], *arguments]
    client = subprocess.Popen(command, stdin=subprocess.PIPE, cwd=directory)
    assert client.stdin is not None
    # A client that has failed at once reports its own reason.
    with contextlib.suppress(BrokenPipeError), client.stdin as variables:
        variables.write(container["env_file"].encode())
    return client


def explain_silence(container: ContainerSpec) -> str:
    return (
        f"; help: requests go to port {container['port']} of the container, so the server must listen on 0.0.0.0 "
        "instead of 127.0.0.1, and `port` must be its port"
    )
