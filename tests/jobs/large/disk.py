"""Gives one process a small disk."""

import subprocess
from pathlib import Path

import pytest


def small_disk(directory: Path, mib: int) -> list[object]:
    """Returns a launcher that mounts the disk in a namespace of its own."""
    script = f'mount -t tmpfs -o size={mib}m,mode=700 disk "$0" && exec "$@"'
    launcher = ["unshare", "-rm", "sh", "-c", script, str(directory)]
    if subprocess.run([*launcher, "true"]).returncode:
        pytest.skip("needs user namespaces")
    return [*launcher]
