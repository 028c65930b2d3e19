"""Describes the machine, and checks that other programs leave it to the benchmarks."""

import os
import platform
import re
import shutil
import sys
import time
from pathlib import Path

_PROGRAMS = ("wrk", "nginx", "openssl", "nsenter", "redis-server", "unshare", "ip", "strace", "valgrind")
_QUIET_CORES = 0.15
# The processes and disk writes of the previous part may need this long to end.
_WAIT_SECONDS = 60


def describe() -> str:
    processors = Path("/proc/cpuinfo").read_text()
    model = re.search(r"model name\s*: (.*)", processors)
    kind = "a virtual machine" if " hypervisor" in processors else "a machine"
    gib = os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE") / 2**30
    cores = len(os.sched_getaffinity(0))
    return f"{kind} with {cores} cores ({model[1] if model else platform.machine()}) and {gib:.0f} GiB of memory"


def check_programs() -> None:
    if missing := [name for name in _PROGRAMS if not shutil.which(name)]:
        sys.exit(f"the benchmarks need programs that are not on the PATH: install {', '.join(missing)}")


def wait_until_quiet() -> None:
    """Exits if the machine stays busy."""
    for _ in range(_WAIT_SECONDS):
        before = _busy_seconds()
        time.sleep(1)
        if (cores := _busy_seconds() - before) <= _QUIET_CORES:
            return
    sys.exit(f"other programs use {cores:.2f} cores, and the limit is {_QUIET_CORES}: stop them, and run this again")


def _busy_seconds() -> float:
    user, nice, system = map(int, Path("/proc/stat").read_text().split()[1:4])
    return (user + nice + system) / os.sysconf("SC_CLK_TCK")
