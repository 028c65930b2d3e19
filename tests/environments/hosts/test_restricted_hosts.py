"""Servers leave a small `/dev/shm` to the model, and start without what they do not need."""

import subprocess
import sys

import pytest
from kit import Cluster, Sandbox, call
from kit.addresses import free_address

SERVICE = """
import os, shutil
from mosec import Server, Worker

class Echo(Worker):
    def forward(self, data):
        return shutil.disk_usage("/dev/shm").used if data == "used" else data

if __name__ == "__main__":
    server = Server()
    server.append_worker(Echo, timeout=60)
    server.run()
"""
LARGE = "x" * (5 << 20)
WITHOUT_SHM = (
    "mkdir dev && for name in null urandom; do touch dev/$name && mount --bind /dev/$name dev/$name; done"
    " && mount --rbind dev /dev"
)
READ_ONLY_IDENTITY = "mount --bind -o ro agent-1-identity agent-1-identity"


def after(mounts):
    """Returns a launcher that changes the mounts only for its command."""
    if subprocess.run(["unshare", "-rm", "true"]).returncode:
        pytest.skip("needs user namespaces")
    return ["unshare", "-rm", "sh", "-c", f'{mounts} && exec "$@"', "sh"]


def test_large_requests_take_nothing_of_a_small_dev_shm():
    host, port = free_address().split(":")
    with Sandbox() as box:
        (box.directory / "server.py").write_text(SERVICE)
        command = [sys.executable, "server.py", f"--address={host}", f"--port={port}", "--timeout=60000"]
        box.spawn("server", *after("mount -t tmpfs -o size=64m shm /dev/shm"), *command)
        url = f"http://{host}:{port}/inference"
        box.wait_until(lambda: call(url, "ready"), "the server", ignore=(OSError, AssertionError))
        assert call(url, LARGE) == LARGE and call(url, "used") == 0


@pytest.mark.parametrize("isolation", ["off", "auto"])
def test_an_agent_needs_neither_dev_shm_nor_a_writable_identity(tmp_path, isolation):
    (tmp_path / "server.py").write_text(SERVICE)
    with Cluster(inherit=False) as cluster:
        cluster.start(agents=0)
        launcher = after(f"{READ_ONLY_IDENTITY} && {WITHOUT_SHM}")
        cluster.start_agent(1, "--data-dir=data", f"--isolation={isolation}", launcher=launcher)
        cluster.wait_until_ready()
        cluster.deploy(tmp_path / "server.py", "--", "--timeout=60000")
        assert call(f"{cluster.url}/inference", LARGE) == LARGE
