"""Records the memory of daemons over time."""

import re
import statistics
from collections import defaultdict
from pathlib import Path
from typing import NamedTuple

COLUMNS = 10


class Sample(NamedTuple):
    seconds: float
    pid: int
    mib: float


class Memory:
    """Anonymous and shared memory that is resident or swapped. Mapped files, such as the program, do not count."""

    def __init__(self) -> None:
        self._samples: dict[str, list[Sample]] = defaultdict(list)

    def sample(self, name: str, pid: int, seconds: float) -> None:
        try:
            status = Path(f"/proc/{pid}/status").read_text()
        except (FileNotFoundError, ProcessLookupError):
            return
        if sizes := re.findall(r"(?:RssAnon|RssShmem|VmSwap):\s+(\d+) kB", status):
            self._samples[name].append(Sample(seconds, pid, sum(map(int, sizes)) / 1024))

    def table(self, seconds: float) -> str:
        """Returns the median of each period as Markdown. A dagger marks the periods in which a daemon restarted."""
        period = seconds / COLUMNS
        minutes = " | ".join(f"{(column + 1) * period / 60:.3g}" for column in range(COLUMNS))
        lines = [f"| MiB until minute | {minutes} | Peak | Restarts |", "|---|" + "--:|" * (COLUMNS + 2)]
        for name, samples in sorted(self._samples.items()):
            cells, known = [], {samples[0].pid}
            for column in range(COLUMNS):
                part = [sample for sample in samples if sample.seconds // period == column]
                pids = {sample.pid for sample in part}
                mark = "†" if pids - known else ""
                cells.append(f"{mark}{statistics.median(sample.mib for sample in part):.1f}" if part else "")
                known |= pids
            peak = max(sample.mib for sample in samples)
            lines.append(f"| {name} | {' | '.join(cells)} | {peak:.1f} | {len(known) - 1} |")
        return "\n".join(lines)
