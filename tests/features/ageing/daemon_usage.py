"""Measures the resources of a daemon, and decides whether they grow."""

import contextlib
import os
import re
import statistics
from collections.abc import Iterable, Sequence
from pathlib import Path
from typing import NamedTuple

from kit import fetch_text


class Usage(NamedTuple):
    memory_mib: float
    descriptors: float
    threads: float
    series: float
    disk_mib: float


#: The growth that pools of threads and connections, and the allocator can cause without a leak.
TOLERANCE = Usage(memory_mib=2, descriptors=8, threads=8, series=60, disk_mib=8)


def measure(pid: int, admin: str, data: Path) -> Usage:
    status = dict(re.findall(r"(\w+):\s*(\d+)", Path(f"/proc/{pid}/status").read_text()))
    lines = fetch_text(f"{admin}/metrics").splitlines()
    return Usage(
        memory_mib=int(status["RssAnon"]) / 1024,
        descriptors=len(os.listdir(f"/proc/{pid}/fd")),
        threads=int(status["Threads"]),
        series=sum(not line.startswith("#") for line in lines),
        disk_mib=_disk_bytes(data) / 2**20,
    )


def _disk_bytes(directory: Path) -> int:
    total = 0
    for parent, _, names in os.walk(directory):
        for name in names:
            with contextlib.suppress(FileNotFoundError):
                total += os.lstat(os.path.join(parent, name)).st_blocks * 512
    return total


def median(samples: Iterable[Usage]) -> Usage:
    return Usage(*map(statistics.median, zip(*samples, strict=True)))


def quarters(samples: Sequence[Usage]) -> list[Usage]:
    return [median(samples[len(samples) * number // 4 : len(samples) * (number + 1) // 4]) for number in range(4)]


def growing(early: Usage, late: Usage) -> list[str]:
    """Returns the names of the resources that have grown."""
    rows = zip(Usage._fields, early, late, TOLERANCE, strict=True)
    return [name for name, before, after, tolerance in rows if after > before + tolerance]
