"""Converts the argument `model_files`. crates/types/src/spec/model_files.rs checks the names in it."""

import os
import sys
import sysconfig
import traceback
from collections.abc import Mapping, Sequence
from typing import Any

from mosec._options.stage import require

_Entry = str | os.PathLike[str] | Mapping[str, str | os.PathLike[str] | Sequence[str] | None]
#: One or more entries: the name of a repository, a `Path`, or a dictionary with the keys of a manifest.
ModelFiles = _Entry | Sequence[_Entry]
_SOURCES = ("repo", "path", "url")
_LISTS = ("include", "exclude")
_KEYS = (*_SOURCES, "revision", "sha256", *_LISTS)


def to_repos(value: ModelFiles | None) -> list[dict[str, Any]]:
    """Returns `model_files` of a `StageSpec`."""
    return [] if value is None else [_to_entry(entry) for entry in _to_list(value)]


def make_paths_relative(spec: dict[str, Any]) -> None:
    """Removes the directory of the service from paths, so that a revision does not depend on its place."""
    for stage in spec["stages"]:
        for entry in stage.get("model_files", ()):
            if "path" in entry:
                entry["path"] = entry["path"].removeprefix(os.path.join(spec["source"]["dir"], ""))


def _to_entry(given: Any) -> dict[str, Any]:
    keys = given if isinstance(given, Mapping) else {"path" if isinstance(given, os.PathLike) else "repo": given}
    entry: dict[str, Any] = {
        key: _to_list(value) if key in _LISTS else value for key, value in keys.items() if value is not None
    }
    require(
        len(entry.keys() & _SOURCES) == 1,
        f"each entry of model_files must have the key 'repo', 'path' or 'url', and only one, but you give {given!r}",
    )
    if isinstance(entry.get("path"), str | os.PathLike) and entry["path"]:
        entry["path"] = _locate(os.path.expanduser(entry["path"]))
    for key, value in entry.items():
        require(key in _KEYS, f"keys in model_files must be one of {_KEYS} but you give {key!r}")
        for text in value if key in _LISTS else [value]:
            require(isinstance(text, str), f"{key} in model_files must be a string but you give {text!r}")
    if "sha256" in entry:
        entry["sha256"] = entry["sha256"].lower()
    return entry


def _locate(path: str) -> str:
    """Looks for a path beside the script, or else beside the calling files, because a test has no script.

    If it is not there, it stays relative to the directory of the service.
    """
    callers = [frame.f_globals for frame, _ in traceback.walk_stack(sys._getframe())]
    installed = (os.path.dirname(traceback.__file__), *map(sysconfig.get_path, ("purelib", "scripts")))
    libraries = tuple(os.path.join(directory, "") for directory in installed)
    for module in (vars(sys.modules["__main__"]), *callers):
        if (file := module.get("__file__")) and not file.startswith(libraries):
            found = os.path.join(os.path.dirname(os.path.abspath(file)), path)
            if os.path.exists(found):
                return found
    return path


def _to_list(value: Any) -> list[Any]:
    return list(value) if isinstance(value, list | tuple) else [value]
