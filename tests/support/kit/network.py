"""Network namespaces that stand in for the hosts of a cluster. Needs Linux, root and the program `ip`."""

import contextlib
import ctypes
import shutil
import subprocess
import sys
from pathlib import Path
from typing import Self

from .waiting import wait_until

_CLONE_NEWNET = 0x40000000
_OWN_NETWORK = Path("/proc/thread-self/ns/net")
# Libraries would otherwise notice that their peers are on the same host, and bypass the network.
_OWN_SHARED_MEMORY = ("unshare", "--mount", "sh", "-c", 'mount -t tmpfs tmpfs /dev/shm && exec "$@"', "sh")


class Network:
    """Moves this thread to host 0 of a new network until the end of the `with` block. No route leaves the network."""

    #: The name of the interface on each host.
    INTERFACE = "cluster"

    @staticmethod
    def is_available() -> bool:
        if sys.platform != "linux" or not shutil.which("ip"):
            return False
        return subprocess.run(["unshare", "--net", "--mount", "true"], capture_output=True).returncode == 0

    @staticmethod
    def address(host: int) -> str:
        return f"10.9.0.{host + 1}"

    def __enter__(self) -> Self:
        libc = ctypes.CDLL(None)
        with contextlib.ExitStack() as stack:
            original = stack.enter_context(_OWN_NETWORK.open())
            assert libc.unshare(_CLONE_NEWNET) == 0, "cannot create a network namespace"
            stack.callback(libc.setns, original.fileno(), _CLONE_NEWNET)
            # A bridge would otherwise change its address with each new port.
            _ip(f"link add {self.INTERFACE} address 02:00:00:00:00:01 type bridge")
            self._configure(0)
            self._stack = stack.pop_all()
        return self

    def __exit__(self, *_error: object) -> None:
        self._stack.close()

    def add_host(self, host: int) -> tuple[str, ...]:
        """Returns a launcher, which runs a command on the new host with its own `/dev/shm`."""
        holder = self._stack.enter_context(subprocess.Popen(["unshare", "--net", "cat"], stdin=subprocess.PIPE))
        network = Path(f"/proc/{holder.pid}/ns/net")
        wait_until(lambda: network.readlink() != _OWN_NETWORK.readlink(), f"the network of host {host}")
        launcher = ("nsenter", f"--net={network}")
        _ip(f"link add host{host} type veth peer name {self.INTERFACE} netns {holder.pid}")
        _ip(f"link set host{host} master {self.INTERFACE} up")
        self._configure(host, launcher)
        return (*launcher, *_OWN_SHARED_MEMORY)

    def disconnect(self, host: int) -> None:
        """Drops all packets of a host, so that its peers get no errors."""
        _ip(f"link set host{host} nomaster")

    def _configure(self, host: int, launcher: tuple[str, ...] = ()) -> None:
        _ip(f"address add {self.address(host)}/24 dev {self.INTERFACE}", launcher)
        for interface in (self.INTERFACE, "lo"):
            _ip(f"link set {interface} up", launcher)


def _ip(arguments: str, launcher: tuple[str, ...] = ()) -> None:
    subprocess.run([*launcher, "ip", *arguments.split()], check=True)
