"""Finds the commit of a revision, and selects its files."""

import re
from collections.abc import Iterator, Sequence
from difflib import get_close_matches
from fnmatch import fnmatchcase
from typing import Any, NamedTuple
from urllib.parse import quote

from mosec_downloader.errors import DownloadError
from mosec_downloader.hub import Hub

# The hub recommends fewer files than this for a repository.
_MAX_ENTRIES = 100_000
# Each selected file is checked at each start.
_MAX_FILES = 10_000
# The agent reads at most 16 KiB of a result.
_MAX_WARNINGS, _MAX_WARNING_LENGTH = 4, 300


class File(NamedTuple):
    path: str
    size: int
    #: SHA-256 of a large file, or Git's SHA-1 of a small one.
    digest: str


class Model(NamedTuple):
    """`ModelFiles` of crates/types/src/spec/model_files.rs, which has checked the values."""

    repo: str
    revision: str = "main"
    commit: str = ""
    include: Sequence[str] = ()
    exclude: Sequence[str] = ()

    def api_url(self, hub: Hub) -> str:
        has_type = self.repo.count("/") == 2
        return f"{hub.endpoint}/api/{'' if has_type else 'models/'}{self.repo}"

    def url(self, hub: Hub, file: File) -> str:
        return f"{hub.endpoint}/{self.repo}/resolve/{self.commit}/{quote(file.path)}"


def find_commit(hub: Hub, model: Model) -> str:
    url = f"{model.api_url(hub)}/revision/{quote(model.revision, safe='')}"
    match hub.get_json(url)[0]:
        case {"sha": str(commit)} if re.fullmatch("[0-9a-f]{40}", commit):
            return commit
    raise DownloadError(f"the response of {url} has no commit: check HF_ENDPOINT")


def list_files(hub: Hub, model: Model) -> tuple[list[File], list[str]]:
    """Returns the files that `include` and `exclude` select, and warnings for patterns without a match."""
    files = {file.path: file for file in map(_to_file, _entries(hub, model)) if file}
    included = [path for path in files if _matches(path, model.include or ["*"])]
    selected = [files[path] for path in included if not _matches(path, model.exclude)]
    if not selected:
        raise DownloadError(f"`include` and `exclude` select no file: choose from files such as {list(files)[:8]}")
    warnings = []
    for key, patterns in [("include", model.include), ("exclude", model.exclude)]:
        for pattern in patterns:
            if any(_matches(path, [pattern]) for path in files):
                continue
            fix = f"choose from files such as {get_close_matches(pattern, files, cutoff=0.3) or list(files)[:8]}"
            # A pattern may be meant for several repositories, but a name that selects nothing is a mistake.
            if key == "include" and not set(pattern) & set("*?["):
                raise DownloadError(f"`include` lists {pattern!r}, which does not exist: {fix}")
            warnings.append(f"`{key}` lists {pattern!r}, which matches no whole path in {model.repo}: {fix}")
    if len(selected) > _MAX_FILES:
        raise DownloadError(f"expected at most {_MAX_FILES} files, found {len(selected)}: select some with `include`")
    return selected, [text[:_MAX_WARNING_LENGTH] for text in warnings[:_MAX_WARNINGS]]


def _matches(path: str, patterns: Sequence[str]) -> bool:
    return any(
        path.startswith(f"{pattern}/") or fnmatchcase(path, pattern + "*" if pattern.endswith("/") else pattern)
        for pattern in patterns
    )


def _entries(hub: Hub, model: Model) -> Iterator[Any]:
    url, count = f"{model.api_url(hub)}/tree/{model.commit}?recursive=true", 0
    while url:
        page, url = hub.get_json(url)
        if not isinstance(page, list) or (url and not (page and url.startswith("http"))):
            raise DownloadError(f"{hub.endpoint} has sent an invalid list of files: check HF_ENDPOINT")
        count += len(page)
        if count > _MAX_ENTRIES:
            raise DownloadError(f"the repository has more than {_MAX_ENTRIES} files: copy the model to a smaller one")
        yield from page


def _to_file(entry: Any) -> File | None:
    match entry:
        case {"type": "directory"}:
            return None
        case {"path": str(path), "size": int(size), "oid": digest} if size >= 0 and _is_relative(path):
            large = entry.get("lfs")
            return File(path, size, str(large.get("oid") if isinstance(large, dict) else digest))
    raise DownloadError(f"expected a relative path, a size and a hash in the list of files, found {entry!r:.200}")


def _is_relative(path: str) -> bool:
    return "\0" not in path and not {"", ".", ".."} & set(path.split("/"))
