"""Downloads and verifies one file. Other processes may want the same file, under other names."""

import errno
import fcntl
import hashlib
import os
import shutil
import stat
from pathlib import Path

from mosec_downloader.errors import DownloadError, TemporaryError
from mosec_downloader.hub import Hub
from mosec_downloader.listing import File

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


class MismatchError(DownloadError):
    """The content of a file differs from its entry in the list."""


def is_verified(path: Path, file: File) -> bool:
    try:
        found = path.stat()
    except FileNotFoundError:
        return False
    return (found.st_size, found.st_mtime, stat.S_IMODE(found.st_mode)) == (file.size, _VERIFIED_TIME, _MODE)


def complete(hub: Hub, url: str, path: Path, file: File) -> None:
    """Gives an existing file its right content. Sends no request if it has this content."""
    path.chmod(_MODE)
    with path.open("rb") as lock:
        # The kernel releases this lock if the process is killed.
        fcntl.flock(lock, fcntl.LOCK_EX)
        if is_verified(path, file):
            return
        attempts = 0
        while (found := _digest(path, file)) != file.digest:
            if attempts == _ATTEMPTS:
                raise MismatchError(f"{file.path!r} has the hash {found}, not {file.digest}: check mirrors and proxies")
            attempts += 1
            while hub.retry(lambda: _receive(hub, url, path, file), lambda: _next_byte(path, file)) < file.size:
                pass
        os.fsync(lock)
        os.utime(path, (_VERIFIED_TIME, _VERIFIED_TIME))


def _next_byte(path: Path, file: File) -> int:
    """A file with its full size has the wrong content, and starts again."""
    size = path.stat().st_size
    return size if size < file.size else 0


def _receive(hub: Hub, url: str, path: Path, file: File) -> int:
    """Appends the next range. Returns the new size."""
    start = _next_byte(path, file)
    end = min(start + _MAX_RANGE, file.size)
    with hub.open(url, f"{start}-{end - 1}" if end - start < file.size else "") as response, path.open("ab") as output:
        if response.status != 206:
            start, end = 0, file.size
        size = output.truncate(start)
        for chunk in hub.read(response):
            size += len(chunk)
            if size > file.size:
                output.truncate(start)
                raise MismatchError(f"{file.path!r} has more than its {file.size} bytes: check mirrors and proxies")
            # Other downloads may have taken the space since the start.
            if shutil.disk_usage(path).free < RESERVED_BYTES:
                raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))
            output.write(chunk)
            output.flush()
    if size < end:
        raise TemporaryError(f"{file.path!r} has ended after {size} of {file.size} bytes")
    return size


def _digest(path: Path, file: File) -> str | None:
    """Returns `None` if the size is wrong."""
    if path.stat().st_size != file.size:
        return None
    digest = hashlib.sha256() if len(file.digest) == 64 else hashlib.sha1(b"blob %d\0" % file.size)
    with path.open("rb") as content:
        return hashlib.file_digest(content, lambda: digest).hexdigest()
