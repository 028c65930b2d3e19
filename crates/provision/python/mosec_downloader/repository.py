"""The files of a repository on the hub, which a commit pins."""

import re
from collections.abc import Iterator
from contextlib import AbstractContextManager
from typing import Any
from urllib.parse import quote

from mosec_downloader.errors import DownloadError, SelectionError
from mosec_downloader.hub import Hub
from mosec_downloader.selection import MAX_ENTRIES, is_relative, select
from mosec_downloader.source import Body, File, Model, Source
from mosec_downloader.transfer import for_each


class Repository(Source):
    def __init__(self, hub: Hub, model: Model) -> None:
        self._hub = self.retries = hub
        self._model, self.name, self.pin = model, model.repo, model.commit
        # With `main`, code that names no revision gets the pinned one.
        self.references = [*{"main", model.revision} - {model.commit}]
        has_type = model.repo.count("/") == 2
        self._api_url = f"{hub.endpoint}/api/{'' if has_type else 'models/'}{model.repo}"

    def find_pin(self) -> tuple[str, list[str]]:
        commit = self.pin or self._find_commit()
        try:
            return commit, self._select(commit)[1] if self._model.include or self._model.exclude else []
        except SelectionError:
            raise
        except DownloadError:
            return commit, []  # the nodes report other errors, because they may have another token

    def list_files(self) -> tuple[list[File], list[str]]:
        files, warnings = self._select(self.pin)
        for_each(files, self._check_access)
        return files, warnings

    def blob_key(self, file: File) -> str:
        # The key includes the repository, because the owner of another one could list the hash of a private file.
        return f"{self.name} {file.digest} {file.size}"

    def open(self, file: File, byte_range: str) -> AbstractContextManager[Body]:
        return self._hub.open_body(self._url(file), byte_range)

    def _url(self, file: File) -> str:
        return f"{self._hub.endpoint}/{self.name}/resolve/{self.pin}/{quote(file.path)}"

    def _find_commit(self) -> str:
        url = f"{self._api_url}/revision/{quote(self._model.revision, safe='')}"
        match self._hub.get_json(url)[0]:
            case {"sha": str(commit)} if re.fullmatch("[0-9a-f]{40}", commit):
                return commit
        raise DownloadError(f"the response of {url} has no commit: check HF_ENDPOINT")

    def _select(self, commit: str) -> tuple[list[File], list[str]]:
        entries = _entries(self._hub, f"{self._api_url}/tree/{commit}?recursive=true")
        return select(filter(None, map(_to_file, entries)), self._model)

    def _check_access(self, file: File) -> None:
        # The list of a gated repository and some of its files are public, so each file needs a request.
        self._hub.retry(lambda: self._hub.open(self._url(file), "0-0" if file.size else "").close())
        if not re.fullmatch("[0-9a-f]{40}|[0-9a-f]{64}", file.digest):
            raise DownloadError(f"expected a hash for {file.path!r}, found {file.digest!r:.80}: check HF_ENDPOINT")


def _entries(hub: Hub, url: str) -> Iterator[Any]:
    count = 0
    while url:
        page, url = hub.get_json(url)
        if not isinstance(page, list) or (url and not (page and url.startswith("http"))):
            raise DownloadError(f"{hub.endpoint} has sent an invalid list of files: check HF_ENDPOINT")
        count += len(page)
        if count > MAX_ENTRIES:
            raise DownloadError(f"the repository has more than {MAX_ENTRIES} files: copy the model to a smaller one")
        yield from page


def _to_file(entry: Any) -> File | None:
    match entry:
        case {"type": "directory"}:
            return None
        case {"path": str(path), "size": int(size), "oid": digest} if size >= 0 and is_relative(path):
            large = entry.get("lfs")
            return File(path, size, str(large.get("oid") if isinstance(large, dict) else digest))
    raise DownloadError(f"expected a relative path, a size and a hash in the list of files, found {entry!r:.200}")
