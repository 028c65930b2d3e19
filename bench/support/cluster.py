"""Serves a script with a cluster of separate processes: a control-plane member, a node agent and gateways.

Runs until SIGTERM, then stops all processes. Uses the programs that are installed next to the Python interpreter.

The gateways listen on 127.0.0.1, 127.0.0.2 and so on, all on the same port. The agent provides its metrics at the same
port of 127.0.1.1.
"""

import argparse
import contextlib
import ipaddress
import os
import signal
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

sys.path.append(str(Path(__file__).resolve().parents[2] / "tests/support"))
import kit  # noqa: E402

# Addresses of the agent and of the control plane, unless the agent has its own network namespace.
AGENT_ADDRESS = "127.0.1.1"
CONTROL_PLANE_ADDRESS = "127.0.2.1"
# Reserved for benchmarks of networks (RFC 2544).
NETWORKS = ipaddress.ip_network("198.18.0.0/15")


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
    parser.add_argument("--drop-udp", action="store_true", help="with --mtu, let only TCP leave the agent's namespace")
    options = parser.parse_args()
    if options.drop_udp and not options.mtu:
        parser.error("--drop-udp requires --mtu")
    if options.mtu and os.geteuid() != 0:
        parser.error("--mtu creates a network namespace, which requires root")
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    with (
        contextlib.suppress(KeyboardInterrupt),
        running(options.port, options.gateways, options.mtu, options.drop_udp) as cluster,
    ):
        print(cluster.deploy(options.script, cwd=None), file=sys.stderr)
        signal.pause()
    return 0


@contextlib.contextmanager
def running(port: int, gateways: int = 1, mtu: int | None = None, drop_udp: bool = False) -> Iterator[kit.Cluster]:
    """Starts a cluster. Each process has its own IP address, so that all of them can use `port`."""
    with kit.Cluster(env={name: value for name, value in os.environ.items() if name.startswith("MOSEC_")}) as cluster:
        member, agent, launcher = add_namespace(cluster, mtu) if mtu else (CONTROL_PLANE_ADDRESS, AGENT_ADDRESS, [])
        if launcher and drop_udp:
            subprocess.run([*launcher, "ip", "rule", "add", "ipproto", "udp", "blackhole"], check=True)
        cluster.addresses |= {"member-1": f"{member}:{port}", "agent-1": f"{agent}:0"}
        cluster.admin_addresses["agent-1"] = f"{agent}:{port}"
        output = {"stdout": None, "stderr": None}
        cluster.start_member(1, **output)
        # The variable selects a variant of some services.
        cluster.start_agent(1, "--worker-env=ZERO_COPY", launcher=launcher, **output)
        for number in range(1, gateways + 1):
            cluster.addresses[f"gateway-{number}"] = f"127.0.0.{number}:{port}"
            cluster.start_gateway(number, **output)
        yield cluster


def add_namespace(cluster: kit.Cluster, mtu: int) -> tuple[str, str, list[str]]:
    """Creates a network namespace, and connects it with this one.

    The kernel removes the namespace and the connection when the processes in the namespace have ended, even if this
    script was killed. Returns the address of each end, and the command that runs another command in the namespace.
    """
    # Keeps the namespace, which is empty until the agent starts. Prints a line when the namespace exists.
    keeper = cluster.spawn("namespace", "unshare", "--net", "sh", "-c", "echo && exec sleep infinity")
    keeper.wait_until(lambda: keeper.output == "\n", "a network namespace")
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


if __name__ == "__main__":
    sys.exit(main())
