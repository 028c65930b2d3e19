"""Chooses the file in which `python server.py` keeps its jobs by default.

A store is named after the real path of its first script, and the port. Links in the same directory give it the other
paths of the script. Its lock file has the address, host and network of its last server, which 0.3.0 did not record.
"""

import contextlib
import errno
import fcntl
import glob
import hashlib
import itertools
import os
import sys
import threading
import time
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import TextIO

from mosec.log import internal_logger

#: Longer than a server needs to exit after it has closed its port. The port stays open during `--job-drain`.
_EXIT_SECONDS = 15.0


@contextlib.contextmanager
def reserve_default(address: str, port: int) -> Iterator[str]:
    """Provides the path for this script and port, which must be free.

    Servers never share this file, because they would run each other's jobs, perhaps with different models. The only
    exception is a server that takes over the address of one that stops slowly.
    """
    script = Path(getattr(sys.modules["__main__"], "__file__", ".")).absolute()
    state = os.environ.get("XDG_STATE_HOME", "")
    directory = Path(state if os.path.isabs(state) else os.path.expanduser("~/.local/state"), "mosec/jobs")
    with contextlib.ExitStack() as locks:
        try:
            if not directory.is_absolute():
                raise FileNotFoundError(errno.ENOENT, "the user has no home directory")
            directory.mkdir(mode=0o700, parents=True, exist_ok=True)
            path = _lock_free_file(_find_store(directory, script, port), address, port, locks)
        except OSError as error:
            raise RuntimeError(
                f"cannot store jobs in {directory} ({error.strerror}): "
                "name a writable file with --job-store or MOSEC_JOB_STORE"
            ) from None
        yield str(path)


def _find_store(directory: Path, script: Path, port: int) -> Path:
    real = script.resolve()
    stem = real.stem[:40]

    def store_of(path: Path) -> Path:
        return directory / f"{stem}-{hashlib.sha256(os.fsencode(path)).hexdigest()[:12]}-{port}.db"

    current, releases = _find_releases(real)
    names = [store_of(path) for path in (*current, script, real)]
    # 0.3.0 had a store for each release, and made no links.
    earlier = _newest_first(path for path in map(store_of, releases) if not _last_server(path))
    store = next((path for path in (*names, *earlier) if path.exists()), names[-1])
    if store.is_symlink():
        store = directory / store.readlink()
    for name in names:
        if name != store and not name.exists():
            # Some file systems have no links.
            with contextlib.suppress(OSError):
                name.unlink(missing_ok=True)
                name.symlink_to(store.name)
    if port and not _last_server(store):
        pattern = f"{glob.escape(store.stem)}-*.db" if store.exists() else f"{glob.escape(stem)}-*-{port}.db"
        for other in _newest_first({*directory.glob(pattern), *earlier} - {store})[:3]:
            internal_logger().warning("if you miss jobs of an earlier run, start with --job-store %s", other)
    return store


def _find_releases(script: Path) -> tuple[list[Path], list[Path]]:
    """Returns the path of a script through a link `current`, if it has one, and its paths in all releases.

    A process cannot see whether its working directory was entered through this link.
    """
    for release in script.parents:
        for link in (parent / "current" for parent in release.parents[:2]):
            with contextlib.suppress(OSError):
                if link.is_symlink() and link.samefile(release):
                    rest = script.relative_to(release)
                    # The neighbors in any other directory may be other services.
                    others = list(release.parent.iterdir()) if release.parent.name == "releases" else []
                    return [link / rest], [other / rest for other in others]
    return [], []


def _newest_first(stores: Iterable[Path]) -> list[Path]:
    files = (store for store in stores if store.exists() and not store.is_symlink())
    return sorted(files, key=os.path.getmtime, reverse=True)


def _last_server(store: Path) -> list[str]:
    try:
        return store.with_suffix(".lock").read_text().splitlines()
    except FileNotFoundError:
        return []


def _lock_free_file(first: Path, address: str, port: int, locks: contextlib.ExitStack) -> Path:
    """Copies of a script at other addresses get numbered files, and each prefers the one that it had."""
    server = [address, os.uname().nodename, os.path.basename(os.path.realpath("/proc/self/ns/net"))]
    known = [first, *sorted(first.parent.glob(f"{glob.escape(first.stem)}-*.db"))]
    own = [store for fields in (3, 2, 1) for store in known if _last_server(store)[:fields] == server[:fields]]
    numbered = (first.with_stem(f"{first.stem}-{number}") for number in itertools.count(2))
    # With port 0, nothing shows whether the other server is stopping.
    deadline = time.monotonic() + (_EXIT_SECONDS if port else 0)
    for store in itertools.chain(own, [first], numbered):
        lock, last = locks.enter_context(store.with_suffix(".lock").open("a")), _last_server(store)
        if _lock_until(lock, deadline if last in ([], server) else 0):
            break
        if port and last == server:
            threading.Thread(target=_lock_when_free, args=(os.dup(lock.fileno()),), daemon=True).start()
            break
    if store not in (first, *own):
        internal_logger().warning("another server uses the jobs in %s, so this one uses %s", first, store)
    # On a full disk, clients must still be able to fetch and delete their results.
    with contextlib.suppress(OSError):
        if last != server:
            lock.truncate(0)
            os.write(lock.fileno(), "\n".join(server).encode())
    return store


def _lock_when_free(duplicate: int) -> None:
    """The lock lasts until the original descriptor is closed, which may already have happened."""
    with os.fdopen(duplicate, "ab") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)


def _lock_until(lock: TextIO, deadline: float) -> bool:
    for tries in itertools.count():
        with contextlib.suppress(BlockingIOError):
            fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
            return True
        if time.monotonic() >= deadline:
            break
        if tries == 0:
            internal_logger().info("waiting for the previous server to release its job store")
        time.sleep(0.05)
    return False
