"""Starts PostgreSQL. If this machine lacks it, Debian's packages are unpacked below target/."""

import base64
import contextlib
import fcntl
import hashlib
import hmac
import os
import re
import shutil
import signal
import subprocess
import tempfile
import uuid
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Self
from urllib.parse import quote

from .addresses import free_address
from .process import is_running
from .sandbox import ROOT, Sandbox
from .waiting import wait_until

UNPACKED = ROOT / "target/databases"
PASSWORD = "hunter2@/?"
# The servers refuse to run as root. In this namespace, they still have access to the files of the tests.
AS_USER = ["unshare", "--map-user=65534", "--map-group=65534"] if os.geteuid() == 0 else []


class Postgres(Sandbox):
    """A server that runs during the `with` block. `settings` look like `fsync=off`, and `launcher` runs the server."""

    def __init__(self, *settings: str, launcher: Sequence[object] = ()) -> None:
        programs = find_program("initdb", "postgresql").parent
        super().__init__(programs, env={"LD_LIBRARY_PATH": library_path()}, inherit=False)
        self.address = free_address()
        host, port = self.address.split(":")
        settings = (f"listen_addresses={host}", f"port={port}", "unix_socket_directories=", *settings)
        self._command = [*(launcher or AS_USER), "postgres", "-D", "data", *(f"--{each}" for each in settings)]

    def __enter__(self) -> Self:
        (self.directory / "password").write_text(_quick_verifier())
        self.run(*AS_USER, "initdb", "--no-sync", "--encoding=UTF8", "--username=mosec", "--pwfile=password", "data")
        (self.directory / "data/pg_hba.conf").write_text("host all all all scram-sha-256\n")
        self.start()
        return self

    def __exit__(self, kind: object, error: BaseException | None, traceback: object) -> None:
        if "postgres" in self.daemons:
            # After SIGTERM, it would wait for its clients.
            self.daemons["postgres"].stop(signal.SIGQUIT)
        super().__exit__(kind, error, traceback)

    def url(self, database: str = "postgres") -> str:
        return f"postgresql://mosec:{quote(PASSWORD, safe='')}@{self.address}/{database}"

    def create_database(self, options: str = "") -> str:
        """Returns the URL of a new database."""
        name = f"test_{uuid.uuid4().hex}"
        self.query(f"CREATE DATABASE {name} {options}")
        return self.url(name)

    def query(self, sql: str, url: str = "") -> str:
        return self.run("psql", "--no-align", "--tuples-only", f"--command={sql}", url or self.url()).stdout.strip()

    def start(self) -> None:
        server = self.spawn("postgres", *self._command)
        self.wait_until(lambda: "ready to accept connections" in server.output, "the start of PostgreSQL")

    @contextlib.contextmanager
    def paused(self) -> Iterator[None]:
        pids = self._pause()
        try:
            yield
        finally:
            _send(reversed(pids), signal.SIGCONT)

    @contextlib.contextmanager
    def killed(self) -> Iterator[None]:
        """Kills all processes of the server, and starts it again after the block."""
        pids = self._pause()
        _send(reversed(pids), signal.SIGKILL)
        self.kill("postgres")
        wait_until(lambda: not any(map(is_running, pids)), "the end of PostgreSQL")
        try:
            yield
        finally:
            self.start()

    def _pause(self) -> list[int]:
        """Each child has its own process group. The parent stops first, so that it starts no more."""
        parent = self.daemons["postgres"].pid
        os.kill(parent, signal.SIGSTOP)
        os.waitid(os.P_PID, parent, os.WSTOPPED)
        pids = [parent]
        for stat in Path("/proc").glob("[0-9]*"):
            with contextlib.suppress(OSError):
                if int((stat / "stat").read_text().rpartition(")")[2].split()[1]) == parent:
                    pids.append(int(stat.name))
        _send(iter(pids), signal.SIGSTOP)
        return pids


def _quick_verifier() -> str:
    """Hashes the password once. The usual 4,096 rounds of each login take a debug build seconds on a busy machine."""
    key = hashlib.pbkdf2_hmac("sha256", PASSWORD.encode(), b"salt", 1)
    client, server = (hmac.digest(key, name, "sha256") for name in (b"Client Key", b"Server Key"))
    parts = b"salt", hashlib.sha256(client).digest(), server
    return "SCRAM-SHA-256$1:{}${}:{}".format(*(base64.b64encode(part).decode() for part in parts))


def _send(pids: Iterator[int], number: int) -> None:
    for pid in pids:
        with contextlib.suppress(ProcessLookupError):
            os.kill(pid, number)


def find_program(name: str, package: str) -> Path:
    """Returns an installed program, or one from a Debian package."""

    def find() -> str | None:
        patterns = ["usr/lib/postgresql/*/bin", "usr/*bin"]
        directories = [each for root in (UNPACKED / package, Path("/")) for at in patterns for each in root.glob(at)]
        return shutil.which(name, path=":".join(map(str, directories))) or shutil.which(name)

    UNPACKED.mkdir(parents=True, exist_ok=True)
    with (UNPACKED / "lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if not find() and shutil.which("apt-get"):
            _unpack(package)
    found = find()
    assert found, f"{name} is not on the PATH: install {package}"
    return Path(found).resolve()


def library_path() -> str | None:
    """Returns the `LD_LIBRARY_PATH` for the programs that `find_program` has unpacked."""
    return ":".join(map(str, UNPACKED.glob("*/usr/lib/*-linux-gnu"))) or None


def _unpack(package: str) -> None:
    """Includes the missing dependencies. Unlike an installation, it needs no root and starts no service."""
    plan = subprocess.check_output(["apt-get", "install", "--simulate", "--no-install-recommends", package], text=True)
    with tempfile.TemporaryDirectory(dir=UNPACKED) as draft:
        subprocess.run(["apt-get", "download", "-qq", *re.findall(r"(?m)^Inst (\S+)", plan)], cwd=draft, check=True)
        for archive in Path(draft).glob("*.deb"):
            subprocess.run(["dpkg-deb", "--extract", archive, "files"], cwd=draft, check=True)
        Path(draft, "files").rename(UNPACKED / package)
