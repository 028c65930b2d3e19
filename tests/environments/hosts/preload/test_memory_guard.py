"""The memory guard with forked workers. A directory of plain files stands in for the cgroup of a container."""

import re

from kit import Service, call, is_running

LIMIT = 1 << 30
SCRIPT = """
import os
from mosec import Server, Worker

class Shared(Worker):
    @classmethod
    def preload(cls):
        cls.weights = b"w" * (200 << 20)

    def forward(self, mib):
        self.leaked = b"l" * (mib << 20)
        return os.getpid()

class Own(Shared):
    pass

if __name__ == "__main__":
    server = Server()
    server.append_worker(Shared, route="/shared", preload=True, timeout=60)
    server.append_worker(Own, route="/own", timeout=60)
    server.run()
"""


def test_owner_of_the_memory_ends_before_a_larger_fork(tmp_path):
    files = {"oom.group": 1, "max": LIMIT, "swap.max": 0, "stat": "", "current": 0}
    for name, value in files.items():
        (tmp_path / f"memory.{name}").write_text(str(value))
    with Service(tmp_path, SCRIPT, "--timeout=60000", env={"MOSEC_INTERNAL_CGROUP_ROOT": tmp_path}) as service:
        call(f"{service.url}/shared", 0)
        owner = call(f"{service.url}/own", 100)
        (tmp_path / "memory.current").write_text(str(LIMIT))
        # The container stays full, so only the first kill counts.
        first = service.wait_until(lambda: re.search(r"the worker used (\d+) MiB", service.output), "a kill")
        assert 100 <= int(first[1]) < 200 and not is_running(owner)
