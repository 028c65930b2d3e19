"""The argument `model_files` of stages. tests/hosts/model_files has the downloads."""

from typing import Any

import pytest

from mosec import Runtime, Worker


@pytest.mark.parametrize("value", ["a/b", ["a/b"], {"repo": "a/b"}, ({"repo": "a/b", "revision": None},)])
def test_short_forms(value: Any) -> None:
    assert Runtime(Worker, model_files=value).model_files == [{"repo": "a/b"}]


@pytest.mark.parametrize(
    ("value", "error"),
    [
        (7, "repo in model_files must be a string but you give 7"),
        ({"revision": "v1"}, "must have the key 'repo'"),
        ({"repo": "a", "allow_patterns": "b"}, "'include', 'exclude'. but you give 'allow_patterns'"),
        ({"repo": "a", "include": ["b", 7]}, "include in model_files must be a string but you give 7"),
    ],
)
def test_wrong_types(value: Any, error: str) -> None:
    with pytest.raises(AssertionError, match=error):
        Runtime(Worker, model_files=value)
