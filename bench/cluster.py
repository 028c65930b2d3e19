"""Serves a script with a cluster of separate processes: a control-plane member, a node agent and gateways.

Runs until SIGTERM, then stops all processes. Uses the programs that are installed next to the Python interpreter.

The gateways listen on 127.0.0.1, 127.0.0.2 and so on, all on the same port. The agent provides its metrics at the same
port of 127.0.1.1. Tests use the class `Cluster` to start other combinations of processes.
"""

import argparse
import contextlib
import ipaddress
import json
import os
import signal
import subprocess
import sys
import sysconfig
import tempfile
import time
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any

COMMANDS = Path(sysconfig.get_path("scripts"))
# Addresses of the first agent and of the control plane, unless the agent has its own network namespace.
AGENT_ADDRESS = "127.0.1.1"
CONTROL_PLANE_ADDRESS = "127.0.2.1"
# Reserved for benchmarks of networks (RFC 2544).
NETWORKS = ipaddress.ip_network("198.18.0.0/15")
# Time limits in seconds. Generous, because the machine may be busy.
STOP_TIMEOUT = 15
WAIT_TIMEOUT = 120


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("script", type=Path)
    parser.add_argument("--port", type=int, required=True)
    parser.add_argument("--gateways", type=int, default=1)
    parser.add_argument(
        "--mtu",
        type=int,
        help="run the agent in another network namespace, as if on another host, with this MTU (needs root)",
    )
    options = parser.parse_args()
    if options.mtu and os.geteuid() != 0:
        parser.error("--mtu creates a network namespace, which requires root")
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    with contextlib.suppress(KeyboardInterrupt), Cluster(options.port, options.mtu) as cluster:
        cluster.start_agent(1, "--worker-env=ZERO_COPY")  # selects a variant of some services
        for number in range(1, options.gateways + 1):
            cluster.start_gateway(number)
        print(cluster.mosectl("deploy", options.script), file=sys.stderr)
        signal.pause()
    return 0


class Cluster:
    """A control-plane member with any number of agents and gateways. They stop at the end of the `with` block.

    Each process has its own IP address, so that all of them can use `port`.
    """

    def __init__(self, port: int, mtu: int | None = None) -> None:
        self.agents: dict[int, subprocess.Popen] = {}
        self.gateways: dict[int, subprocess.Popen] = {}
        self._port = port
        self._mtu = mtu
        self._cleanup = contextlib.ExitStack()

    def __enter__(self) -> "Cluster":
        with self._cleanup:
            self._directory = Path(self._cleanup.enter_context(tempfile.TemporaryDirectory(prefix="mosec-")))
            address, self._agent_address, self._enter_namespace = (
                self._add_namespace(self._mtu) if self._mtu else (CONTROL_PLANE_ADDRESS, AGENT_ADDRESS, [])
            )
            self._control_plane = f"{address}:{self._port}"
            self.mosectl("ca", "init", "--dir", self._directory / "ca")
            self.identity("admin")
            self._start(
                COMMANDS / "mosec-control-plane",
                "--cluster-id=local",
                f"--listen={self._control_plane}",
                f"--data-dir={self._directory / 'data'}",
                f"--identity={self.identity('control-plane')}",
            )
            self._cleanup = self._cleanup.pop_all()
        return self

    def __exit__(self, *_error: object) -> None:
        self._cleanup.close()

    def start_agent(self, number: int, *flags: str, launcher: Sequence[object] = ()) -> None:
        """Starts the agent of the node `agent-NUMBER`. `launcher`: a command that runs it."""
        address = self._address_of_agent(number)
        self.agents[number] = self._start(
            *self._enter_namespace,
            *launcher,
            COMMANDS / "mosec-node-agent",
            f"--listen={address}:0",
            f"--admin={address}:{self._port}",
            f"--control-plane={self._control_plane}",
            f"--identity={self.identity('agent', number)}",
            f"--python={sys.executable}",
            *flags,
        )

    def start_gateway(self, number: int) -> None:
        self.gateways[number] = self._start(
            COMMANDS / "mosec-gateway",
            f"--address=127.0.0.{number}",
            f"--port={self._port}",
            f"--control-plane={self._control_plane}",
            f"--identity={self.identity('gateway', number)}",
        )

    def agent_url(self, number: int) -> str:
        """Returns the URL below which an agent provides `/metrics` and `/healthz`."""
        return f"http://{self._address_of_agent(number)}:{self._port}"

    @property
    def urls(self) -> list[str]:
        """The URL of each gateway."""
        return [f"http://127.0.0.{number}:{self._port}" for number in self.gateways]

    def mosectl(self, *arguments: object) -> str:
        """Runs a command of `mosectl` and returns its standard output."""
        env = os.environ | {
            "MOSEC_CONTROL_PLANE": self._control_plane,
            "MOSEC_IDENTITY": str(self._directory / "admin-1"),
        }
        return subprocess.check_output([COMMANDS / "mosectl", *map(str, arguments)], env=env, text=True)

    def deploy(self, manifest: dict[str, Any], *flags: str) -> None:
        """Deploys a manifest, whose `source` must be an absolute path."""
        path = self._directory / "pipeline.yaml"
        path.write_text(json.dumps(manifest, default=str))
        self.mosectl("deploy", path, *flags)

    def status(self) -> dict[str, Any]:
        return json.loads(self.mosectl("status", "--output", "json"))

    def _address_of_agent(self, number: int) -> str:
        return str(ipaddress.ip_address(self._agent_address) + number - 1)

    def identity(self, role: str, number: int = 1) -> Path:
        """Returns the directory with a certificate. The first call issues it."""
        name = f"{role}-{number}"
        out = self._directory / name
        if not out.exists():
            self.mosectl("ca", "issue", "--dir", self._directory / "ca", "--role", role, "--name", name, "--out", out)
        return out

    def _start(self, *command: object, stdout: int | None = None) -> subprocess.Popen:
        # A process that is killed cannot delete its temporary files.
        env = os.environ | {"TMPDIR": str(self._directory)}
        process = subprocess.Popen([*map(str, command)], stdout=stdout, env=env)
        self._cleanup.callback(stop, process)
        return process

    def _add_namespace(self, mtu: int) -> tuple[str, str, list[str]]:
        """Creates a network namespace, and connects it with this one.

        The kernel removes the namespace and the connection when the processes in the namespace have ended, even if this
        script was killed. Returns the address of each end, and the command that runs another command in the namespace.
        """
        # Keeps the namespace, which is empty until the agent starts. Prints a line when the namespace exists.
        keeper = self._start("unshare", "--net", "sh", "-c", "echo && exec sleep infinity", stdout=subprocess.PIPE)
        keeper.stdout.readline()
        enter = ["nsenter", f"--net=/proc/{keeper.pid}/ns/net"]
        # The process ID makes the name and the addresses unique.
        link = f"bench{os.getpid()}"
        network = NETWORKS[os.getpid() * 4 % NETWORKS.num_addresses]
        here, there = str(network + 1), str(network + 2)
        for command in [
            f"ip link add {link} mtu {mtu} type veth peer name eth0 mtu {mtu} netns {keeper.pid}",
            f"ip address add {here}/30 dev {link}",
            f"ip link set {link} up",
            f"{' '.join(enter)} ip address add {there}/30 dev eth0",
            f"{' '.join(enter)} ip link set eth0 up",
            f"{' '.join(enter)} ip link set lo up",
        ]:
            subprocess.run(command.split(), check=True)
        return here, there, enter


def stop(process: subprocess.Popen) -> None:
    process.terminate()
    try:
        process.wait(STOP_TIMEOUT)
    except subprocess.TimeoutExpired:
        process.kill()
        process.wait()


def wait_until(condition: Callable[[], Any], description: str, timeout: float = WAIT_TIMEOUT) -> Any:
    """Waits until a condition returns a true value, and returns it. An `OSError` counts as false."""
    deadline = time.monotonic() + timeout
    last_error = None
    while time.monotonic() < deadline:
        try:
            if result := condition():
                return result
        except OSError as error:
            last_error = error
        time.sleep(0.05)
    raise TimeoutError(f"timed out after {timeout} s, expected: {description}") from last_error


if __name__ == "__main__":
    sys.exit(main())
