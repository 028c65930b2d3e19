"""Recreates a read-only cache in a writable directory, with links in place of large files."""

import collections
import contextlib
import os
import shutil
import tempfile
import time
from collections.abc import Container
from pathlib import Path

# Smaller files are copied, because libraries rewrite their locks and references.
_MIN_LINKED_BYTES = 64 * 1024
# Endings of databases, which libraries change in place at any size.
_DATABASES = (".db", ".db-wal", ".sqlite", ".ukdb")
# Endings of unfinished downloads. A library could not continue one through a link.
_UNFINISHED = (".incomplete", ".downloadInProgress")
# Caches of installers, which have very many files. They become one link.
_PACKAGE_CACHES = ("pip", "uv", "pypoetry")
# Bounds the time and the disk space. After this many entries, each remaining directory becomes one link.
_MAX_ENTRIES = 20_000
# Time by which the clock of a file server may be ahead.
_CLOCK_SKEW_NS = 60 * 10**9


def can_write(directory: Path) -> bool:
    """Returns whether this process may create files in a directory. Only an attempt shows what Landlock allows."""
    try:
        tempfile.TemporaryFile(dir=directory).close()
    except OSError as error:
        # A full disk is no reason to leave a shared cache.
        return not isinstance(error, PermissionError) and os.access(directory, os.W_OK)
    return True


def mirror(
    original: Path, copy: Path, skipped: Container[Path] = (), max_entries: int = _MAX_ENTRIES, use_links: bool = True
) -> None:
    """Adds the new and changed files of `original` to the directory `copy`, except for unreadable ones.

    Without `use_links`, also copies large files and directories.
    """
    remaining = collections.deque([(original, copy)])
    visited = set()
    while remaining:
        source, target = remaining.popleft()
        if source in skipped or target.is_symlink():
            continue
        with contextlib.suppress(PermissionError, FileNotFoundError, FileExistsError):
            names, real = os.listdir(source), source.resolve()
            is_costly = len(names) > max_entries or source.name in _PACKAGE_CACHES
            # The operator shares a writable directory between pipelines.
            if not target.exists() and (real in visited or (use_links and (is_costly or can_write(source)))):
                target.symlink_to(source)
                continue
            visited.add(real)
            max_entries -= len(names)
            target.mkdir(exist_ok=True)
            for name in set(os.listdir(target)).difference(names):
                if (target / name).is_symlink() and (target / name).readlink() == source / name:
                    (target / name).unlink()
            for name in names:
                with contextlib.suppress(PermissionError, FileNotFoundError, FileExistsError):
                    if _is_link_within(source / name, original):
                        _update_link(source / name, target / name)
                    elif (source / name).is_dir():
                        remaining.append((source / name, target / name))
                    elif (source / name).is_file() and not name.endswith(_UNFINISHED):
                        _update_file(source / name, target / name, use_links)


def _is_link_within(path: Path, root: Path) -> bool:
    """Returns whether `path` is a link that also works in a copy of `root`, such as one from a snapshot to a blob."""
    if not path.is_symlink() or path.readlink().is_absolute():
        return False
    return Path(os.path.normpath(path.parent.relative_to(root) / path.readlink())).parts[:1] != ("..",)


def _update_link(source: Path, target: Path) -> None:
    if target.is_symlink() and target.readlink() != source.readlink():
        target.unlink()
    target.symlink_to(source.readlink())


def _update_file(source: Path, target: Path, use_links: bool) -> None:
    found = source.stat()
    # Unlike the time of modification, this one also shows a file that rsync or tar has replaced. A copy from the
    # future was made with a wrong clock, and would hide all changes until then.
    if os.path.lexists(target) and found.st_ctime_ns < target.lstat().st_mtime_ns < time.time_ns() + _CLOCK_SKEW_NS:
        return
    source.open("rb").close()  # the names of hidden files are visible
    # Other replicas may be reading the target.
    new = target.with_name(".mosec-new")
    new.unlink(missing_ok=True)
    if not use_links or found.st_size < _MIN_LINKED_BYTES or source.name.endswith(_DATABASES):
        shutil.copyfile(source, new)
        new.chmod(found.st_mode & 0o700 | 0o600)
    else:
        new.symlink_to(source)
    new.replace(target)
