"""Chooses the file in which `python server.py` keeps its jobs by default."""

import contextlib
import errno
import fcntl
import hashlib
import os
import sys
from collections.abc import Iterator
from pathlib import Path


@contextlib.contextmanager
def reserve_default(port: int) -> Iterator[str]:
    """Provides the path for this script and port.

    Servers never share this file, because they would run each other's jobs, perhaps with different models.
    """
    script = Path(getattr(sys.modules["__main__"], "__file__", ".")).resolve()
    digest = hashlib.sha256(os.fsencode(script)).hexdigest()[:12]
    state = os.environ.get("XDG_STATE_HOME", "")
    directory = Path(state if os.path.isabs(state) else os.path.expanduser("~/.local/state"), "mosec/jobs")
    with contextlib.ExitStack() as locks:
        try:
            path = _lock_free_file(directory, f"{script.stem[:40]}-{digest}-{port}", locks)
        except OSError as error:
            raise RuntimeError(
                f"cannot store jobs in {directory} ({error.strerror}): "
                "name a writable file with --job-store or MOSEC_JOB_STORE"
            ) from None
        yield str(path)


def _lock_free_file(directory: Path, name: str, locks: contextlib.ExitStack) -> Path:
    if not directory.is_absolute():
        raise FileNotFoundError(errno.ENOENT, "the user has no home directory")
    directory.mkdir(mode=0o700, parents=True, exist_ok=True)
    stem, number = name, 1
    while True:
        lock = locks.enter_context((directory / f"{stem}.lock").open("a"))
        with contextlib.suppress(BlockingIOError):
            fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
            return directory / f"{stem}.db"
        number += 1
        stem = f"{name}-{number}"
