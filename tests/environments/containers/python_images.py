"""Builds images from the Python of this machine and a virtual environment, because the tests have no base images."""

import os
import re
import shutil
import subprocess
import sys
import sysconfig
import tarfile
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path

from containers.runtimes import Docker
from kit import ROOT

UNUSED_PARTS_OF_PYTHON = ("site-packages", "test", "idlelib", "ensurepip", "config-")


def environment(name: str) -> Path:
    """Returns the environment with the packages of `requirements/NAME.txt`."""
    directory = ROOT / f"target/{name}-venv"
    assert directory.exists(), f"{directory} is missing: run `make test-containers FULL=1`"
    return directory


def build(docker: Docker, image: str, packages: str, files: Mapping[str, Path], instructions: Sequence[str]) -> None:
    """Builds an image. `files` are files and directories by their paths in it."""
    venv = environment(packages)
    archive = docker.directory / "image.tar"
    contents = dict(_walk({**_system(), str(venv): venv, **files}))
    contents |= {library: Path(library) for library in _libraries(contents)}
    with tarfile.open(archive, "w", dereference=True) as tar:
        for path, source in contents.items():
            if source.parent == venv / "bin" and source.is_symlink():
                tar.addfile(_entry(source, tarfile.SYMTYPE, str(source.resolve())))
            else:
                tar.add(source, path)
        for program in ("sh", "env", "uname"):
            tar.addfile(_entry(Path("/usr/bin", program), tarfile.SYMTYPE, "/bin/busybox"))
        tar.addfile(_entry(Path("/bin/sh"), tarfile.SYMTYPE, "busybox"))
        tar.addfile(_entry(Path("/tmp"), tarfile.DIRTYPE))
    changes = [f"ENV PATH={venv}/bin:/usr/bin:/bin", f"ENV {docker.registry.mark}", *instructions]
    docker.command("import", *(f"--change={change}" for change in changes), archive, image)
    archive.unlink()


def _system() -> dict[str, Path]:
    library = Path(sysconfig.get_path("stdlib"))
    parts = [part for part in library.iterdir() if not part.name.startswith(UNUSED_PARTS_OF_PYTHON)]
    python = {str(path): path for path in [Path(sys.executable).resolve(), *parts]}
    return python | {"/bin/busybox": Path(shutil.which("busybox") or "/bin/busybox")}


def _walk(files: Mapping[str, Path]) -> Iterator[tuple[str, Path]]:
    for path, source in files.items():
        for each in [source, *source.rglob("*")]:
            if each.is_file() and ".opt-" not in each.name:
                yield str(path / each.relative_to(source)), each


def _libraries(contents: Mapping[str, Path]) -> set[str]:
    """Returns the shared libraries of this machine that the files need."""
    programs = [file for file in contents.values() if file.suffix == ".so" or file.parent.name == "bin"]
    # `ldd` fails for the scripts among them, and still lists the others.
    listing = subprocess.run(["ldd", *programs], capture_output=True, text=True, check=False).stdout
    return {os.path.normpath(path) for path in re.findall(r"(/\S+) \(0x", listing)}


def _entry(path: Path, kind: bytes, target: str = "") -> tarfile.TarInfo:
    entry = tarfile.TarInfo(str(path.relative_to("/")))
    entry.type, entry.linkname, entry.mode = kind, target, 0o1777
    return entry
