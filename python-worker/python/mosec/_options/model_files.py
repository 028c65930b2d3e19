"""Converts the argument `model_files`. crates/types/src/spec/model_files.rs checks the names in it."""

from collections.abc import Mapping, Sequence
from typing import Any

from mosec._options.stage import require

_Repo = str | Mapping[str, str | Sequence[str] | None]
#: One or more repositories, each as a name or as a dictionary with the keys of a manifest.
ModelFiles = _Repo | Sequence[_Repo]
_LISTS = ("include", "exclude")
_KEYS = ("repo", "revision", *_LISTS)


def to_repos(value: ModelFiles | None) -> list[dict[str, Any]]:
    """Returns `model_files` of a `StageSpec`."""
    return [] if value is None else [_to_repo(entry) for entry in _to_list(value)]


def _to_repo(entry: Any) -> dict[str, Any]:
    given = entry if isinstance(entry, Mapping) else {"repo": entry}
    repo = {key: _to_list(value) if key in _LISTS else value for key, value in given.items() if value is not None}
    require("repo" in repo, f"each entry of model_files must have the key 'repo' but you give {entry!r}")
    for key, value in repo.items():
        require(key in _KEYS, f"keys in model_files must be one of {_KEYS} but you give {key!r}")
        for text in value if key in _LISTS else [value]:
            require(isinstance(text, str), f"{key} in model_files must be a string but you give {text!r}")
    return repo


def _to_list(value: Any) -> list[Any]:
    return list(value) if isinstance(value, list | tuple) else [value]
