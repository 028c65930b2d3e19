"""Starts an engine in a container, with the options that the node agent has built. The agent also removes it."""

import contextlib
import ipaddress
import subprocess
from collections.abc import Sequence
from pathlib import Path
from typing import NamedTuple

from mosec import _native
from mosec._spec import ContainerSpec

# Health checks pause while the runtime is asked, and a client waits forever for a daemon that hangs.
_INSPECT_TIMEOUT = 2.0

#: An IP address and a port.
Listener = tuple[str, int]


class _Inspected(NamedTuple):
    pid: int
    #: The IP address in the network of the runtime.
    host: str | None
    #: Empty if the processes are not those of this host.
    listeners: list[Listener]


def start(
    container: ContainerSpec, host_port: int | None, arguments: list[str], directory: str
) -> subprocess.Popen[bytes]:
    """Returns the client of the runtime. It passes on the output, the exit code and SIGTERM.

    `host_port`: `None` for a container in the network of the host.
    """
    publish = [] if host_port is None else [f"--publish=127.0.0.1:{host_port}:{container['port']}"]
    # Runtimes read no options after the image. Podman creates files in its directory.
    command = [*container["options"], *publish, container["image"], *arguments]
    client = subprocess.Popen(command, stdin=subprocess.PIPE, cwd=directory)
    assert client.stdin is not None
    # A client that has failed at once reports its own reason.
    with contextlib.suppress(BrokenPipeError), client.stdin as variables:
        variables.write(container["env_file"].encode())
    return client


def find_listeners(container: ContainerSpec) -> list[Listener]:
    """Returns the addresses on which the container listens, as far as this host can see them."""
    found = _inspect(container)
    return found.listeners if found else []


def find_own_address(container: ContainerSpec) -> Listener | None:
    """Returns the address of the server in the network of the runtime, if that is a network of this host.

    It is not for a runtime in a virtual machine or without root. The same address could then be that of a stranger.
    """
    found = _inspect(container)
    if not found or not found.listeners or not found.host:
        return None
    with contextlib.suppress(OSError):
        if Path(f"/proc/{found.pid}/uid_map").read_text() == Path("/proc/self/uid_map").read_text():
            return found.host, container["port"]
    return None


def _inspect(container: ContainerSpec) -> _Inspected | None:
    fields = "{{.State.Pid}} {{.Id}} {{range .NetworkSettings.Networks}}{{.IPAddress}} {{end}}"
    command = [container["options"][0], "container", "inspect", f"--format={fields}", container["name"]]
    try:
        result = subprocess.run(
            command, stdin=subprocess.DEVNULL, capture_output=True, text=True, timeout=_INSPECT_TIMEOUT, check=True
        )
        pid, container_id, *hosts = result.stdout.split()
        listeners = _native.container_listeners(int(pid), container_id, container["port"])
    except (OSError, subprocess.SubprocessError, ValueError):
        return None
    return _Inspected(int(pid), hosts[0] if hosts else None, listeners)


def is_only_on_loopback(container: ContainerSpec, listeners: Sequence[Listener]) -> bool:
    """Returns whether the server has opened its port in such a way that no request can ever arrive."""
    hosts = [host for host, port in listeners if port == container["port"]]
    return bool(hosts) and all(ipaddress.ip_address(host).is_loopback for host in hosts)


def explain_silence(container: ContainerSpec, listeners: Sequence[Listener]) -> str:
    """Returns why a container may not respond. The cause comes first, because progress lines are cut."""
    port = container["port"]
    if not listeners:
        return f"requests go to port {port} of the container: listen on 0.0.0.0 instead of 127.0.0.1, and check `port`"
    addresses = sorted({f"[{host}]:{number}" if ":" in host else f"{host}:{number}" for host, number in listeners})
    found = f"the container listens on {', '.join(addresses)}"
    hosts = {host for host, number in listeners if number == port}
    if not hosts:
        return f"{found}, but `port` is {port}: set it to the port of the server"
    if "0.0.0.0" in hosts:
        return f"{found}, but is not reached: if this lasts, check the network of the runtime"
    return f"{found} instead of 0.0.0.0:{port}: change the host of the server"
