"""Tests that workers reuse the memory of large results, and keep only a limited amount."""

import json
import platform

import pytest
from kit import Service

SCRIPT = """
import resource
from mosec import Server, Worker

class Allocate(Worker):
    def forward(self, count):
        # A list that grows could leave a small block between the large ones, below which glibc returns nothing.
        blocks = [b""] * count
        for index in range(count):
            blocks[index] = b"x" * (1 << 20)
        del blocks
        resident = int(open("/proc/self/statm").read().split()[1]) * resource.getpagesize()
        return {"faults": resource.getrusage(resource.RUSAGE_SELF).ru_minflt, "mib": resident >> 20}

if __name__ == "__main__":
    server = Server()
    server.append_worker(Allocate)
    server.run()
"""


@pytest.mark.skipif(platform.libc_ver()[0] != "glibc", reason="needs the allocator of glibc")
@pytest.mark.parametrize(("env", "is_reused"), [({}, True), ({"MALLOC_TRIM_THRESHOLD_": "0"}, False)])
def test_freed_memory_is_reused_unless_the_user_has_set_the_limits(tmp_path, env, is_reused):
    with Service(tmp_path, SCRIPT, env=env) as service:
        first, *_, last, large = (json.loads(service.post("/inference", b"%d" % n)[2]) for n in [4] * 20 + [256])
    # Without reuse, each request has 1024 faults with pages of 4 KiB.
    assert (last["faults"] - first["faults"] < 1000) == is_reused
    assert large["mib"] - first["mib"] <= 64
