"""Packs stored data without identities and without traces of the machine, and adapts it to a new cluster."""

import hashlib
import io
import re
import ssl
import tarfile
import zlib
from collections.abc import Callable
from pathlib import Path

from builder import ROOT
from kit import Cluster
from release import Release

FILE = "stored.tar.xz"


def pack(directory: Path, target: Path) -> None:
    """Packs a directory. Certificates and private keys become empty files, because they expire and are secret.

    The keys that encrypt secrets stay. Later builds must read them, and they protect only the values in `teams.py`.
    """
    first_names: dict[int, str] = {}
    with tarfile.open(target, "w:xz") as archive:
        for path in sorted(directory.rglob("*")):
            assert not path.is_symlink(), f"{path} is a link"
            entry = tarfile.TarInfo(str(path.relative_to(directory)))
            entry.type = tarfile.DIRTYPE if path.is_dir() else tarfile.REGTYPE
            entry.mode = path.stat().st_mode & 0o777
            content = b"" if path.is_dir() or path.suffix == ".pem" else path.read_bytes()
            check_is_neutral(entry.name, content)
            # Agents count the hard links of model files.
            if (first := first_names.setdefault(path.stat().st_ino, entry.name)) != entry.name:
                entry.type, entry.linkname, content = tarfile.LNKTYPE, first, b""
            entry.size = len(content)
            archive.addfile(entry, io.BytesIO(content))


def check_is_neutral(name: str, content: bytes) -> None:
    for text in ["PRIVATE KEY", f"{ROOT}/", f"{Path.home()}/"]:
        assert text.encode() not in content, f"{name} contains {text!r}, which must not be committed"


def unpack(release: Release, part: str, cluster: Cluster) -> None:
    """Unpacks the content of one top-level directory of an archive."""
    with tarfile.open(release.directory / FILE) as archive:
        archive.extraction_filter = getattr(tarfile, "data_filter", None)  # since Python 3.11.4
        for entry in archive:
            if entry.name.startswith(f"{part}/"):
                entry.name = entry.name.removeprefix(f"{part}/")
                entry.linkname = entry.linkname.removeprefix(f"{part}/")
                archive.extract(entry, cluster.directory)


def fill_identity(directory: Path, source: Path) -> None:
    """Replaces the empty certificates and keys in `directory` with the files of the same names in `source`."""
    for path in directory.glob("*.pem"):
        path.write_bytes((source / path.name).read_bytes())


def sign_again(cluster: Cluster, name: str, certificate: str) -> Path:
    """Returns an identity of this cluster with the claims of an old certificate: its name, scope and first date."""
    directory = cluster.identity("viewer", name)
    x509 = ["openssl", "x509", "-copy_extensions", "copy"]
    request = cluster.run(*x509, "-x509toreq", "-key", directory / "key.pem", input=certificate).stdout
    signed = cluster.run(*x509, "-req", "-CA", "ca/ca.pem", "-CAkey", "ca/ca-key.pem", input=request).stdout
    (directory / "cert.pem").write_text(signed)
    return directory


def unpack_topology(release: Release, cluster: Cluster, edit: Callable[[bytes], bytes] = bytes) -> None:
    """Unpacks the data of the agent and the gateway, as if it was from `cluster`. `edit` changes their topologies."""
    unpack(release, "topology", cluster)
    cluster.identity("agent", "node-1")
    authority = ssl.PEM_cert_to_DER_cert((cluster.directory / "ca/ca.pem").read_text())
    old, new = release.read("expected")["cluster"]["addresses"]["node-1"], cluster.addresses["node-1"]
    for name in ["node-1", "gateway-1"]:
        (path,) = (cluster.directory / name).glob("topology*")
        content = path.read_bytes()
        magic, body = content[:8], content[12:]
        assert (magic, content[8:12]) == (b"msectop1", _checksum(body)), f"{path.name} has an unknown layout"
        # The message stores the length of each string.
        assert len(old) == len(new) and old.encode() in body
        body = edit(body.replace(old.encode(), new.encode()))
        path.write_bytes(magic + _checksum(body) + body)
        path.rename(path.with_name(re.sub(r"[0-9a-f]{64}", hashlib.sha256(authority).hexdigest(), path.name)))


def _checksum(body: bytes) -> bytes:
    return zlib.crc32(body).to_bytes(4, "little")
