"""Computes the ETag that the object of a file should have."""

import hashlib
from pathlib import Path


def compute_etag(path: Path, part_size: int | None) -> str:
    """Returns the ETag that S3 gives an upload in one request, or in parts of this size."""

    def md5(data: bytes = b"") -> "hashlib._Hash":
        return hashlib.md5(data, usedforsecurity=False)

    with path.open("rb") as content:
        if part_size is None:
            return hashlib.file_digest(content, md5).hexdigest()
        parts = []
        while content.peek(1):
            part, left = md5(), part_size
            while chunk := content.read(min(left, 1 << 20)):
                part.update(chunk)
                left -= len(chunk)
            parts.append(part.digest())
    return f"{md5(b''.join(parts)).hexdigest()}-{len(parts)}"
