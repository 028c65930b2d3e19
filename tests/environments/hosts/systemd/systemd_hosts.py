"""Hosts in namespaces, each with its own systemd, users and files. Their network reaches only each other."""

import contextlib
import os
import signal
import subprocess
from collections.abc import Iterator
from pathlib import Path

from kit import TIMEOUT, wait_until


def own_cgroup() -> Path | None:
    """Returns the directory of this process's cgroup of version 2, if it can create others there."""
    mounts = [line.split() for line in Path("/proc/mounts").read_text().splitlines()]
    root = next((mount[1] for mount in mounts if mount[2] == "cgroup2"), None)
    path = Path("/proc/self/cgroup").read_text().partition("0::")[2].strip()
    return Path(root + path) if root and os.access(root + path, os.W_OK) else None


class Host:
    def __init__(self, pid: int) -> None:
        self.pid = pid
        self.home = Path(f"/proc/{pid}/root/root")

    def start(self, command: str) -> subprocess.Popen[str]:
        """Starts a shell command as root, in its home directory."""
        enter = ["nsenter", f"--target={self.pid}", "--mount", "--uts", "--ipc", "--net", "--pid"]
        return subprocess.Popen(
            [*enter, "bash", "-c", f"cd; {command}"],
            env={"HOME": "/root", "PATH": "/usr/sbin:/usr/bin"},
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
        )

    def try_run(self, command: str) -> tuple[int, str]:
        process = self.start(command)
        output = process.communicate(timeout=2 * TIMEOUT)[0]
        return process.returncode, output.strip()

    def run(self, command: str) -> str:
        code, output = self.try_run(command)
        assert code == 0, f"{command}\n{output}\n{self.try_run('journalctl -n 40')[1]}"
        return output

    def wait_for(self, command: str) -> None:
        wait_until(lambda: self.try_run(command)[0] == 0, f"`{command}` succeeds")

    def show(self, unit: str, *properties: str) -> list[str]:
        return [self.run(f"systemctl show --value --property={name} {unit}") for name in properties]

    def connect(self, address: str, hub: "Host") -> None:
        """Gives this host an address, and a cable to the bridge `hub` of another host."""
        cable = f"to{self.pid}"
        ends = [cable, "netns", str(hub.pid), "type", "veth", "peer", "eth0", "netns", str(self.pid)]
        subprocess.run(["nsenter", f"--target={hub.pid}", "--net", "ip", "link", "add", *ends], check=True)
        hub.run(f"ip link set {cable} master hub up")
        self.run(f"ip address add {address}/24 dev eth0 && ip link set eth0 up")


@contextlib.contextmanager
def boot(root: Path, shared: list[Path]) -> Iterator[Host]:
    """Runs a host that is named after the new directory `root`, and can read the directories `shared`."""
    root.mkdir()
    parent = own_cgroup()
    assert parent
    cgroup = parent / f"mosec-test-{os.getpid()}-{root.name}"
    cgroup.mkdir()
    unshare = ["unshare", "--mount", "--uts", "--ipc", "--net", "--pid", "--cgroup", "--kill-child"]
    # The cgroup comes first, so that it becomes the root of the new namespace.
    join = ["sh", "-c", 'echo $$ >"$0/cgroup.procs" && exec "$@"', cgroup]
    script = ["sh", Path(__file__).with_name("boot.sh"), root, root.name, *shared]
    process = subprocess.Popen([*join, *unshare, *script], stdin=subprocess.DEVNULL, start_new_session=True)

    def first_process() -> list[str]:
        assert process.poll() is None, "the host has ended"
        return Path(f"/proc/{process.pid}/task/{process.pid}/children").read_text().split()

    try:
        wait_until(first_process, "the host has a process")
        host = Host(int(first_process()[0]))
        # Until then, commands would still see the files of this machine.
        wait_until(
            lambda: first_process() and Path(f"/proc/{host.pid}/comm").read_text() == "systemd\n", "systemd starts"
        )
        host.wait_for("systemctl is-active multi-user.target")
        yield host
    finally:
        process.send_signal(signal.SIGKILL)
        process.wait()
        wait_until(lambda: "populated 0" in (cgroup / "cgroup.events").read_text(), "the host has ended")
        for directory, _, _ in os.walk(cgroup, topdown=False):
            os.rmdir(directory)
