"""Gives a replica its own copy of the service's directory, and its own `TMPDIR` (ADR 100).

This runs inside the sandbox, because the agent must not follow the links of a pipeline.
"""

import collections
import contextlib
import fcntl
import os
import shutil
import tempfile
from pathlib import Path
from typing import Any

from mosec._process import caches

# Files beyond these limits become links. They are usually weights, and a copy would cost each replica time and space.
_MAX_FILE_BYTES = 32 << 20
_MAX_TOTAL_BYTES = 256 << 20
# After this many entries, each remaining directory becomes one link. A script may run in a home directory.
_MAX_ENTRIES = 10_000
# Directories of tools become one link. So does a directory that contains a mark of an environment.
_TOOL_DIRECTORIES = (".git", "node_modules")
_ENVIRONMENT_MARKS = {"pyvenv.cfg", "conda-meta"}


def enter(own: Path, source: dict[str, Any]) -> None:
    """Copies the working directory into `own`, and changes to the copy. The agent deletes `own`.

    `source`: a `PythonSource`, which gets the new paths. Its script is copied too if it is in another directory.
    """
    # The descriptor stays open, because systemd deletes old files in /tmp unless their directory is locked.
    with contextlib.suppress(OSError):
        fcntl.flock(os.open(own, os.O_RDONLY), fcntl.LOCK_SH)
    root = own / ".root"
    directory, script = Path.cwd(), Path(source.get("main") or "")
    originals = [directory]
    if script.is_absolute():
        script = script.parent.resolve() / script.name
        originals.append(script.parent)
        source["main"] = str(_in_root(script, root))
    for original in sorted(originals):  # a parent comes first, and its copy may contain the other
        if _make_room(original, root):
            copy = _in_root(original, root)
            _copy_files(_create_directories(original, copy, own), copy)
    source["dir"] = str(_in_root(directory, root))
    os.chdir(source["dir"])
    caches.share_downloads(own, Path(tempfile.gettempdir()))
    os.environ |= {"PWD": source["dir"], "TMPDIR": str(own)}
    tempfile.tempdir = None


def _in_root(path: Path, root: Path) -> Path:
    return root / path.relative_to("/")


def _make_room(original: Path, root: Path) -> bool:
    """Creates an empty directory for `original` below `root`, and returns false if it is already there.

    Its parents get links to their other entries, so that `../model` still works.
    """
    is_new = False
    for source in (*reversed(original.parents), original):
        target = _in_root(source, root)
        if target.is_symlink():
            target.unlink()
        if is_new := not target.exists():
            target.mkdir()
            for name in _list(source)[:_MAX_ENTRIES] if source != original else ():
                (target / name).symlink_to(source / name)
    return is_new


def _create_directories(original: Path, copy: Path, own: Path) -> list[tuple[int, Path, Path]]:
    """Recreates the directories and links of `original`. Returns the size, source and target of each file."""
    files = []
    device = original.stat().st_dev
    entries = 0
    remaining = collections.deque((original / name, copy / name) for name in _list(original))
    while remaining:
        source, target = remaining.popleft()
        entries += 1
        # Other processes may change the directory meanwhile.
        with contextlib.suppress(FileNotFoundError, PermissionError):
            if source.is_symlink():
                target.symlink_to(_move_link(source.readlink(), original, copy))
            elif source.is_file():
                files.append((source.stat().st_size, source, target))
            elif source == own or entries + len(remaining) > _MAX_ENTRIES or _stays_shared(source, device):
                target.symlink_to(source)
            else:
                target.mkdir()
                remaining.extend((source / name, target / name) for name in _list(source))
    return files


def _move_link(destination: Path, original: Path, copy: Path) -> Path:
    """Makes an absolute link within the original lead to the same place in the copy."""
    return copy / destination.relative_to(original) if destination.is_relative_to(original) else destination


def _stays_shared(path: Path, device: int) -> bool:
    """Returns whether an entry is a socket, a mounted volume, or the directory of a tool."""
    if not path.is_dir() or path.stat().st_dev != device or path.name in _TOOL_DIRECTORIES:
        return True
    names = _list(path)
    return len(names) > _MAX_ENTRIES or not _ENVIRONMENT_MARKS.isdisjoint(names)


def _copy_files(files: list[tuple[int, Path, Path]], copy: Path) -> None:
    """Copies the smallest files, and links the others."""
    # Containers often mount /tmp in this way.
    forbids_programs = os.statvfs(copy).f_flag & getattr(os, "ST_NOEXEC", 0)
    total = 0
    for size, source, target in sorted(files):
        total += size
        is_large = size > _MAX_FILE_BYTES or total > _MAX_TOTAL_BYTES
        if is_large or (forbids_programs and _is_program(source)):
            target.symlink_to(source)
            continue
        with contextlib.suppress(FileNotFoundError, PermissionError):
            shutil.copy2(source, target)  # Python uses its bytecode only if the times are the same


def _is_program(path: Path) -> bool:
    return ".so" in path.suffixes or os.access(path, os.X_OK)


def _list(directory: Path) -> list[str]:
    """Returns no names if the directory is unreadable, as those of the agent are with isolation."""
    try:
        return os.listdir(directory)
    except (FileNotFoundError, PermissionError):
        return []
