"""The files of one pin, in the layout of the cache of `huggingface_hub`.

Each file is a hard link to a blob, which other snapshots may share. Every step can be interrupted and
repeated.
"""

import contextlib
import hashlib
import json
import os
import shutil
import zlib
from pathlib import Path

from mosec_downloader.errors import DownloadError, MismatchError
from mosec_downloader.source import UNKNOWN_SIZE, File, Source
from mosec_downloader.transfer import RESERVED_BYTES, complete, for_each, is_verified, measure


class DiskFullError(DownloadError):
    def __init__(self, directory: Path, missing_bytes: int) -> None:
        super().__init__(
            f"the disk of {directory} lacks at least {format_size(missing_bytes)}: free some space, or select fewer "
            "files with `include`"
        )
        self.missing_bytes = missing_bytes


class Snapshot:
    """`directory`: that of the source in the cache."""

    def __init__(self, source: Source, directory: Path, blobs: Path) -> None:
        self._source, self._directory, self._blobs = source, directory, blobs
        self._root = directory / "snapshots" / source.pin
        self._files: list[File] = []
        #: A file that is downloaded to learn its size.
        self._unmeasured: Path | None = None

    def ensure(self, headroom: int = 0, reads_all: bool = False) -> None:
        """Downloads missing and damaged files. Needs neither the source nor space if there are none.

        `headroom`: bytes of the disk that must remain free. `reads_all`: whether to read the files that look intact.
        """
        if reads_all:
            self._files = self._read_list()
            for_each(self._files, self._mark_if_damaged)
        files = self._read_list() or self._create_list(headroom)
        missing = [file for file in files if not is_verified(self._root / file.path, file)]
        for file in missing:
            self._link(file)
        needed = sum({self._source.blob_key(file): file.size - self._size(file) for file in missing}.values())
        if needed and (excess := needed + max(headroom, RESERVED_BYTES) - shutil.disk_usage(self._blobs).free) > 0:
            raise DiskFullError(self._blobs.parent, excess)
        self._files = files
        for_each(missing, self._complete)
        for name in self._source.references:
            _write(self._directory / "refs" / name, self._source.pin.encode())

    def warnings(self) -> list[str]:
        """Returns the warnings about patterns. An earlier process may have listed the files."""
        try:
            return (self._directory / "warnings.txt").read_text(errors="replace").splitlines()
        except OSError:
            return []

    def progress(self) -> str:
        """Describes the state of `ensure`. The sizes include the downloads of other processes."""
        files = self._files
        done, total = sum(map(self._size, files)), sum(file.size for file in files)
        if done < total:
            text = f"{done * 100 // total}% of {format_size(total)}"
        elif self._unmeasured and not files:
            text = format_size(self._unmeasured.stat().st_size)
        else:
            text = f"verifying {format_size(total)}" if files else "listing the files"
        # The name comes last, because a narrow terminal cuts the line.
        text += f" from {self._source.name}"
        return f"{text}; retrying, because {delay}" if (delay := self._source.retries.delay) else text

    def _size(self, file: File) -> int:
        try:
            return min((self._root / file.path).stat().st_size, file.size)
        except FileNotFoundError:
            return 0

    def _complete(self, file: File) -> None:
        try:
            complete(self._source, self._root / file.path, file)
        except MismatchError:
            # The list may be wrong, so the next start requests it again. This link is to the blob of the listed hash.
            (self._directory / "files.json").unlink(missing_ok=True)
            (self._root / file.path).unlink(missing_ok=True)
            raise
        if not self._source.has_hashes:
            _write(self._checksum_path(file), _checksum(self._root / file.path))

    def _mark_if_damaged(self, file: File) -> None:
        """Takes the time of verified files from one with the wrong content. An intact one stays usable offline."""
        path, checksum = self._root / file.path, self._checksum_path(file)
        if not is_verified(path, file):
            return
        try:
            if checksum.exists():
                is_intact = checksum.read_bytes() == _checksum(path)
            else:
                is_intact = self._source.digest(path, file, is_new=False) in (file.digest, None)
        except DownloadError:
            return
        except OSError:
            is_intact = False
        if not is_intact:
            os.utime(path, (0, 0))

    def _checksum_path(self, file: File) -> Path:
        return self._directory / "checksums" / hashlib.sha256(file.path.encode()).hexdigest()

    def _read_list(self) -> list[File]:
        try:
            files = [File(*fields) for fields in json.loads((self._directory / "files.json").read_bytes())]
        except (OSError, ValueError, TypeError):
            return []
        is_right = self._source.pins_sizes or all(is_verified(self._root / file.path, file) for file in files)
        return files if is_right else []

    def _create_list(self, headroom: int) -> list[File]:
        """Saves the list, which also records that the pipeline may read these files."""
        files, warnings = self._source.list_files()
        files = [self._measure(file, headroom) if file.size == UNKNOWN_SIZE else file for file in files]
        if warnings:
            _write(self._directory / "warnings.txt", "\n".join(warnings).encode())
        _write(self._directory / "files.json", json.dumps(files).encode())
        return files

    def _measure(self, file: File, headroom: int) -> File:
        self._link(file)
        self._unmeasured = self._root / file.path
        return file._replace(size=measure(self._source, self._unmeasured, file, headroom))

    def _link(self, file: File) -> None:
        blob = self._blobs / hashlib.sha256(self._source.blob_key(file).encode()).hexdigest()
        path = self._root / file.path
        while not path.exists():
            path.parent.mkdir(parents=True, exist_ok=True)
            self._blobs.mkdir(exist_ok=True)
            with contextlib.suppress(FileExistsError):
                blob.touch(0o600, exist_ok=False)
            # The agent removes blobs without a link at any time, and another server may create the same link.
            with contextlib.suppress(FileNotFoundError, FileExistsError):
                path.hardlink_to(blob)


def format_size(size: int) -> str:
    unit, name = next((unit, name) for unit, name in [(30, "GiB"), (20, "MiB"), (10, "KiB")] if max(size, 1024) >> unit)
    return f"{size / (1 << unit):.1f} {name}"


def _checksum(path: Path) -> bytes:
    crc = 0
    with path.open("rb") as content:
        while chunk := content.read(1 << 20):
            crc = zlib.crc32(chunk, crc)
    return b"%08x" % crc


def _write(path: Path, content: bytes) -> None:
    with contextlib.suppress(FileNotFoundError):
        if path.read_bytes() == content:
            return
    path.parent.mkdir(parents=True, exist_ok=True)
    with path.open("wb") as output:
        output.write(content)
        output.flush()
        os.fsync(output)
