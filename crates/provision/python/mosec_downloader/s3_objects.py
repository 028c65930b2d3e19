"""The objects below a prefix of a bucket, or one object. Their names, sizes and ETags pin them (ADR 64)."""

import contextlib
import hashlib
import json
import re
from collections.abc import Iterator
from pathlib import Path, PurePosixPath
from typing import Any

from mosec_downloader.errors import DownloadError, MismatchError
from mosec_downloader.etags import compute_etag
from mosec_downloader.s3_client import S3Client, StatusError
from mosec_downloader.selection import MAX_ENTRIES, is_relative, select
from mosec_downloader.source import Body, File, Model, Source

# The last digits of a pin are the number of files.
_COUNT_DIGITS = 4
_CHANGED = "restore the earlier content, or deploy again to pin the current one"


class S3Objects(Source):
    """`owner`: the pipeline."""

    has_hashes = False
    mismatch_advice = "check the store and proxies"

    def __init__(self, client: S3Client, model: Model, owner: str) -> None:
        self._client = self.retries = client
        self._model, self._owner, self.name, self.pin = model, owner, model.url, model.digest
        self._bucket, _, self._key = model.url.removeprefix("s3://").partition("/")
        # A proxy could resolve `..`, and so leave the prefix that the operator has allowed.
        if not re.fullmatch(r"[\w.-]+", self._bucket) or {".", ".."} & set(model.url.split("/")):
            raise DownloadError(f"expected s3://BUCKET/PREFIX/ without `.` or `..`, found {model.url!r}")
        self._prefix: str | None = None
        #: Downloads that did not match their ETag, with the hash that they had instead.
        self._mismatches: set[tuple[File, str]] = set()

    def find_pin(self) -> tuple[str, list[str]]:
        files, warnings = self._select()
        return _pin_of(files), warnings

    def list_files(self) -> tuple[list[File], list[str]]:
        files, warnings = self._select()
        count = int(self.pin[-_COUNT_DIGITS:], 16)
        # Objects that were added after the deployment are the newest ones, and are not part of it.
        if _pin_of(files[:count]) == self.pin:
            return files[:count], warnings
        detail = f"{len(files)} of {count} remain" if len(files) < count else f"the newest is {files[-1].path!r}"
        raise DownloadError(f"objects have changed since they were pinned, and {detail}: {_CHANGED}")

    def blob_key(self, file: File) -> str:
        # A stage can name its own endpoint, which could list the ETag of another pipeline's object.
        return json.dumps([self._owner, self.name, *file])

    @contextlib.contextmanager
    def open(self, file: File, byte_range: str) -> Iterator[Body]:
        changed = MismatchError(f"{file.path!r} has changed since it was pinned: {_CHANGED}")
        options = {"Range": f"bytes={byte_range}"} if byte_range else {}
        try:
            response = self._client.call("get_object", Bucket=self._bucket, Key=self._key_of(file), **options)
        except StatusError as error:
            raise (changed if error.status in (404, 416) else error) from None
        with contextlib.closing(response["Body"]) as body:
            # Some compatible stores ignore `If-Match`, and others reject the right ETag.
            if _etag(response) != file.digest:
                raise changed
            yield Body("ContentRange" in response, self._client.read(body))

    def digest(self, path: Path, file: File, is_new: bool) -> str | None:
        if not file.size:
            return file.digest
        found = self._compute_etag(path, file)
        if found == file.digest or not is_new:
            return found
        # An ETag may only look like a hash, or belong to parts of different sizes. Two equal downloads show this.
        if found is None or (file, found) in self._mismatches:
            return file.digest
        self._mismatches.add((file, found))
        return found

    def _compute_etag(self, path: Path, file: File) -> str | None:
        """Returns `None` if the content does not determine the ETag."""
        if not (parts := re.fullmatch("[0-9a-f]{32}(?:-([0-9]+))?", file.digest)):
            return None
        if not parts[1] and (found := compute_etag(path, None)) == file.digest:
            return found
        try:
            # In HEAD requests, SeaweedFS ignores the number of the part.
            head = self._call("get_object", Key=self._key_of(file), PartNumber=1)
            head["Body"].close()
        except StatusError:
            return None if parts[1] else found
        if "kms" in head.get("ServerSideEncryption", ""):
            return None
        if not parts[1]:
            return found
        # A store that knows no parts reports the whole size.
        size, count = head.get("ContentLength", 0), int(parts[1])
        return compute_etag(path, size) if size * (count - 1) < file.size <= size * count else None

    def _select(self) -> tuple[list[File], list[str]]:
        """Returns the selected files, the oldest first, and the warnings."""
        single = self._find_single_object()
        entries = [single] if single else sorted(self._list(), key=lambda entry: entry["LastModified"])
        files = [File(entry["Key"].removeprefix(self._prefix), entry["Size"], _etag(entry)) for entry in entries]
        # Consoles and other tools create an object for each directory, with or without a slash.
        directories = {str(parent) for file in files for parent in PurePosixPath(file.path).parents}
        files = [file for file in files if file.path.rpartition("/")[2] and (file.size or file.path not in directories)]
        if not files:
            raise DownloadError(f"there is no object in {self.name}: check `url`")
        files, warnings = select(files, self._model)
        directories = {str(parent) for file in files for parent in PurePosixPath(file.path).parents}
        for file in files:
            if not is_relative(file.path) or file.path in directories:
                raise DownloadError(f"the object {file.path!r:.200} cannot be a file: rename it, or use `exclude`")
        return files, warnings

    def _find_single_object(self) -> dict[str, Any] | None:
        """Returns the object with exactly the key of the URL, if there is one. Sets the prefix of all keys."""
        directory, slash, name = self._key.rpartition("/")
        try:
            if name and (head := self._call("head_object", Key=self._key)).get("ContentLength"):
                self._prefix = directory + slash
                return {**head, "Key": self._key, "Size": head["ContentLength"]}
        except StatusError:
            pass  # the listing explains it, because a response to HEAD has no reason
        # Without the slash, `v1` would include `v10`.
        self._prefix = f"{self._key}/" if name else self._key
        return None

    def _key_of(self, file: File) -> str:
        if self._prefix is None:  # an earlier process has listed the files
            self._find_single_object()
        return f"{self._prefix}{file.path}"

    def _list(self) -> Iterator[dict[str, Any]]:
        count, position = 0, dict[str, str]()
        while count <= MAX_ENTRIES:
            page = self._call("list_objects_v2", Prefix=self._prefix, **position)
            yield from page.get("Contents", [])
            if not page.get("IsTruncated"):
                return
            count += len(page.get("Contents", [])) or 1
            position = {"ContinuationToken": page.get("NextContinuationToken")}
        raise DownloadError(f"{self.name} has more than {MAX_ENTRIES} objects: use a longer prefix")

    def _call(self, operation: str, **parameters: object) -> Any:
        return self.retries.retry(lambda: self._client.call(operation, Bucket=self._bucket, **parameters))


def _pin_of(files: list[File]) -> str:
    """Revisions store the result, so it must never change."""
    digest = hashlib.sha256(json.dumps(sorted(files)).encode()).hexdigest()
    return f"{digest[:-_COUNT_DIGITS]}{len(files):0{_COUNT_DIGITS}x}"


def _etag(entry: dict[str, Any]) -> str:
    return str(entry.get("ETag", "")).removeprefix("W/").strip('"').lower()
