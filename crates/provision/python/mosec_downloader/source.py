"""The interface of the places from which files are downloaded."""

import hashlib
from abc import ABC, abstractmethod
from collections.abc import Iterator, Sequence
from contextlib import AbstractContextManager
from pathlib import Path
from typing import NamedTuple

from mosec_downloader.retries import Retries

# The size of a file whose server does not state it.
UNKNOWN_SIZE = -1


class File(NamedTuple):
    path: str
    size: int
    #: A SHA-256, Git's SHA-1 of a small file on the hub, or the ETag of an object.
    digest: str


class Model(NamedTuple):
    """`ModelFiles` of crates/types/src/spec/model_files.rs, which has checked the values."""

    repo: str = ""
    revision: str = "main"
    commit: str = ""
    include: Sequence[str] = ()
    exclude: Sequence[str] = ()
    url: str = ""
    sha256: str = ""
    digest: str = ""


class Body(NamedTuple):
    #: False if the server sends the whole file.
    is_range: bool
    chunks: Iterator[bytes]


class Source(ABC):
    """The files of one entry of `model_files`."""

    #: For messages. It contains no credentials.
    name: str
    #: Identifies the content. Empty if the entry has not been pinned.
    pin: str
    retries: Retries
    #: Other names under which `huggingface_hub` finds the files.
    references: Sequence[str] = ()
    #: If false, a saved list may have the size of a wrong file, which the server has since replaced.
    pins_sizes = True
    #: If false, `digest` may need the server, or may not know whether a file is intact.
    has_hashes = True
    #: The remedy for a file with other content than expected.
    mismatch_advice = "check mirrors and proxies"

    def find_pin(self) -> tuple[str, list[str]]:
        """Returns the pin of the current content, and warnings about patterns."""
        return self.pin, []

    @abstractmethod
    def list_files(self) -> tuple[list[File], list[str]]:
        """Returns the pinned files, and warnings about patterns."""

    @abstractmethod
    def blob_key(self, file: File) -> str:
        """Files with the same key share their content, so getting the key must require permission to read it."""

    @abstractmethod
    def open(self, file: File, byte_range: str) -> AbstractContextManager[Body]:
        """`byte_range`: `FIRST-LAST`, or empty for the whole file."""

    def digest(self, path: Path, file: File, is_new: bool) -> str | None:
        """Returns `file.digest` if a file with the right size is intact. `is_new`: whether it has just arrived."""
        digest = hashlib.sha256() if len(file.digest) == 64 else hashlib.sha1(b"blob %d\0" % file.size)
        with path.open("rb") as content:
            return hashlib.file_digest(content, lambda: digest).hexdigest()
