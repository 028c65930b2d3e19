"""Searches the directories of processes that are still running."""

import contextlib
import os
from pathlib import Path


def files_with(content: bytes, directory: Path) -> list[Path]:
    """Returns the files that contain these bytes. Ignores those that an agent removes meanwhile."""
    paths = [Path(parent, name) for parent, _, names in os.walk(directory) for name in names]
    assert paths, f"{directory} has no files"
    found = []
    for path in paths:
        with contextlib.suppress(FileNotFoundError):
            if path.is_file() and not path.is_symlink() and content in path.read_bytes():
                found.append(path)
    return found
