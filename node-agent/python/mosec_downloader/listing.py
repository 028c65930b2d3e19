"""Finds the commit of a revision, and selects its files."""

import json
import re
from collections.abc import Iterator, Sequence
from difflib import get_close_matches
from fnmatch import fnmatchcase
from typing import Any, NamedTuple
from urllib.parse import quote

from mosec_downloader.errors import DownloadError, SelectionError
from mosec_downloader.hub import Hub

# The hub recommends fewer files than this for a repository.
_MAX_ENTRIES = 100_000
# Each selected file is checked at each start.
_MAX_FILES = 10_000
# The agent reads at most 16 KiB of a result.
_MAX_WARNINGS, _MAX_EXAMPLE_BYTES = 4, 300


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
    """Returns the files that `include` and `exclude` select, and warnings for patterns that miss files."""
    files = {file.path: file for file in map(_to_file, _entries(hub, model)) if file}
    included = [path for path in files if _matches(path, model.include or ["*"])]
    selected = [files[path] for path in included if not _matches(path, model.exclude)]
    warnings = []
    left_out = [path for path in files if not _matches(path, [*model.include, *model.exclude])]
    kept = [file.path for file in selected]
    for key, patterns, others in [("include", model.include, left_out), ("exclude", model.exclude, kept)]:
        for pattern in patterns:
            start, flat = f"`{key}` lists {pattern!r}, which", pattern.replace("**/", "")
            if flat != pattern and (missed := [path for path in others if _matches(path, [flat])]):
                warnings.append(f"{start} misses {_examples(missed)}, because `**/` needs a directory: add {flat!r}")
            elif not any(_matches(path, [pattern]) for path in files):
                fix = _fix(pattern, list(files))
                # A pattern may be meant for several repositories, but a name that selects nothing is a mistake.
                if key == "include" and not set(pattern) & set("*?["):
                    raise SelectionError(f"{start} does not exist: {fix}")
                warnings.append(f"{start} matches no whole path in {model.repo}: {fix}")
    if not selected:
        problem = f"`include` and `exclude` select no file: choose from files such as {_examples(list(files))}"
        raise SelectionError("; ".join([problem, *warnings[:1]]))
    if len(selected) > _MAX_FILES:
        raise SelectionError(f"expected at most {_MAX_FILES} files, found {len(selected)}: select some with `include`")
    return selected, warnings[:_MAX_WARNINGS]


def _fix(pattern: str, paths: list[str]) -> str:
    """Returns the advice for a pattern without a match."""
    if "{" in pattern:
        return "write a list of patterns without braces"
    parts = re.findall(r"[^,;|\s]+", pattern)
    if any(_matches(path, parts) for path in paths):
        return f"write a list, such as {parts}"
    return f"choose from files such as {_examples(get_close_matches(pattern, paths, cutoff=0.3) or paths[:3])}"


def _examples(paths: list[str]) -> list[str]:
    """Returns the first paths that fit into a message."""
    shown = paths[:8]
    while len(json.dumps(shown)) > _MAX_EXAMPLE_BYTES:
        shown.remove(max(shown, key=len))
    return shown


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
