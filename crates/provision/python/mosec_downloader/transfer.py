"""Downloads and verifies one file. Other processes may want the same file, under other names."""

import errno
import fcntl
import os
import shutil
import stat
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor, as_completed
from pathlib import Path
from typing import BinaryIO

from mosec_downloader.errors import MismatchError, TemporaryError, WrongHashError
from mosec_downloader.source import File, Source

# As many as `huggingface_hub` uses.
_CONNECTIONS = 8
# Modification time of verified files. Any write changes it, so a start does not have to read them.
_VERIFIED_TIME = 1_000_000_000
# Not read-only, because libraries copy files with their mode, and later overwrite the copies.
_MODE = 0o600
# Bytes in one request, because the hub limits the size of a response.
_MAX_RANGE = 4 << 30
# The first attempt may continue a damaged file, and the second may be damaged on its way.
_ATTEMPTS = 3
# Space that remains for the other files of the agent, such as its topology.
RESERVED_BYTES = 64 << 20


def for_each(files: list[File], action: Callable[[File], None]) -> None:
    """Raises the first error without waiting for the other threads."""
    threads = ThreadPoolExecutor(_CONNECTIONS)
    for result in as_completed([threads.submit(action, file) for file in files]):
        result.result()


def is_verified(path: Path, file: File) -> bool:
    try:
        found = path.stat()
    except (FileNotFoundError, PermissionError):
        return False
    return (found.st_size, found.st_mtime, stat.S_IMODE(found.st_mode)) == (file.size, _VERIFIED_TIME, _MODE)


def complete(source: Source, path: Path, file: File) -> None:
    """Gives an existing file its right content. Sends no request if it has this content."""
    path.chmod(_MODE)
    with path.open("rb") as lock:
        # The kernel releases this lock if the process is killed.
        fcntl.flock(lock, fcntl.LOCK_EX)
        if is_verified(path, file):
            return
        attempts, previous = 0, None
        while (found := _digest(source, path, file, is_new=attempts > 0)) != file.digest:
            # Two equal downloads show that the source has this content.
            if attempts == _ATTEMPTS or (found and found == previous):
                raise WrongHashError(f"{file.path!r} has the hash {found}, not {file.digest}: {source.mismatch_advice}")
            # Without a pinned size, `measure` may have made the first download.
            previous = found if attempts or not source.pins_sizes else None
            attempts += 1
            while (
                source.retries.retry(lambda: _receive(source, path, file), lambda: _next_byte(path, file)) < file.size
            ):
                pass
        os.fsync(lock)
        os.utime(path, (_VERIFIED_TIME, _VERIFIED_TIME))


def measure(source: Source, path: Path, file: File, headroom: int) -> int:
    """Returns the size of a file that only a download can show.

    Leaves the content in `path`, for `complete`, if `headroom` bytes of the disk remain free.
    """

    def receive() -> int:
        size = output.truncate(0)
        with source.open(file, "") as body:
            for chunk in (chunks := iter(body.chunks)):
                size += len(chunk)
                if shutil.disk_usage(path).free < max(headroom, RESERVED_BYTES):
                    # With the whole size, the agent can make enough room at once.
                    output.truncate(0)
                    return size + sum(map(len, chunks))
                _append(output, chunk)
        return size

    path.chmod(_MODE)
    with path.open("ab") as output:
        fcntl.flock(output, fcntl.LOCK_EX)
        if source.digest(path, file, is_new=False) != file.digest:
            try:
                return source.retries.retry(receive)
            except Exception:
                # The download cannot be continued, and may have filled the disk.
                os.truncate(path, 0)
                raise
        return path.stat().st_size


def _append(output: BinaryIO, chunk: bytes) -> None:
    # Other downloads may have taken the space since the start.
    if shutil.disk_usage(output.name).free < RESERVED_BYTES:
        raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))
    output.write(chunk)
    output.flush()


def _next_byte(path: Path, file: File) -> int:
    """A file with its full size has the wrong content, and starts again."""
    size = path.stat().st_size
    return size if size < file.size else 0


def _receive(source: Source, path: Path, file: File) -> int:
    """Appends the next range. Returns the new size."""
    start = _next_byte(path, file)
    end = min(start + _MAX_RANGE, file.size)
    with source.open(file, f"{start}-{end - 1}" if end - start < file.size else "") as body, path.open("ab") as output:
        if not body.is_range:
            start, end = 0, file.size
        size = output.truncate(start)
        for chunk in body.chunks:
            size += len(chunk)
            if size > file.size:
                output.truncate(start)
                raise MismatchError(f"{file.path!r} has more than its {file.size} bytes: {source.mismatch_advice}")
            _append(output, chunk)
    if size < end:
        raise TemporaryError(f"{file.path!r} has ended after {size} of {file.size} bytes")
    return size


def _digest(source: Source, path: Path, file: File, is_new: bool) -> str | None:
    """Returns `None` if the size is wrong, or if the disk cannot read the file."""
    try:
        return source.digest(path, file, is_new) if path.stat().st_size == file.size else None
    except OSError as error:
        if error.errno != errno.EIO:
            raise
        return None
