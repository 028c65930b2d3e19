"""Selects files with `include` and `exclude`. Pure."""

import json
import re
from collections.abc import Iterable, Sequence
from difflib import get_close_matches
from fnmatch import fnmatchcase

from mosec_downloader.errors import SelectionError
from mosec_downloader.source import File, Model

# The hub recommends fewer files than this for a repository.
MAX_ENTRIES = 100_000
# Each selected file is checked at each start.
_MAX_FILES = 10_000
# The agent reads at most 16 KiB of a result.
_MAX_WARNINGS, _MAX_EXAMPLE_BYTES = 4, 300


def select(listed: Iterable[File], model: Model) -> tuple[list[File], list[str]]:
    """Returns the files that `include` and `exclude` select, and warnings for patterns that miss files."""
    files = {file.path: file for file in listed}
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
                warnings.append(f"{start} matches no whole path in {model.repo or model.url}: {fix}")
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


def is_relative(path: str) -> bool:
    return "\0" not in path and not {"", ".", ".."} & set(path.split("/"))
