"""Keeps Ray from the network, because it looks for cloud metadata and other hosts by default."""

import os
import subprocess
import sys

# Names the namespace that `leave_network` has created.
VARIABLE = "BENCH_NETWORK"
NAMESPACE = "/proc/self/ns/net"


def has_left_network() -> bool:
    return os.environ.get(VARIABLE) == os.readlink(NAMESPACE)


def leave_network() -> None:
    """Starts this program again in a new network namespace with only loopback. Returns only there."""
    if not has_left_network():
        script = f'export {VARIABLE}="$(readlink {NAMESPACE})" && exec "$@"'
        os.execvp("unshare", ["unshare", "--net", "--map-root-user", "sh", "-c", script, "sh", *sys.orig_argv])
    subprocess.run(["ip", "link", "set", "lo", "up"], check=True)


def prepare_for_ray() -> None:
    """Sets variables that Ray reads during its import. Exits if this process could reach other hosts."""
    if not has_left_network():
        sys.exit("Ray must run in a network namespace with only loopback: start the benchmark with its make target")
    # The second makes it use loopback, also on Linux.
    os.environ.update(RAY_USAGE_STATS_ENABLED="0", RAY_ENABLE_WINDOWS_OR_OSX_CLUSTER="0")
