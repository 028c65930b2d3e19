"""Gives one process a small disk."""

import contextlib
import shutil
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest
from kit import Cluster


def small_disk(directory: Path) -> list[object]:
    """Returns a launcher that mounts the disk in a namespace of its own."""
    script = 'mount -t tmpfs -o size=60m,mode=700 disk "$0" && exec "$@"'
    launcher = ["unshare", "-rm", "sh", "-c", script, str(directory)]
    if subprocess.run([*launcher, "true"]).returncode:
        pytest.skip("needs user namespaces")
    return [*launcher]


@contextlib.contextmanager
def filled(cluster: Cluster, directory: Path, free_mib: int) -> Iterator[None]:
    """Fills the small disk of the gateway until the end of the block."""
    file = Path(f"/proc/{cluster.daemons['gateway-1'].pid}/root{directory}/filler")
    disk = shutil.disk_usage(file.parent)
    assert disk.total == 60 << 20
    file.write_bytes(bytes(disk.free - (free_mib << 20)))
    yield
    file.unlink()
