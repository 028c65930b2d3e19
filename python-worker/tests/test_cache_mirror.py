"""Tests the writable copy of a cache. tests/environments/hosts/isolation has the tests in a real sandbox."""

import os
from pathlib import Path

import pytest

from mosec._process import mirror as module
from mosec._process.mirror import mirror

LARGE = "w" * 100_000


@pytest.fixture
def copy(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    monkeypatch.setattr(module, "can_write", lambda _directory: False)
    (tmp_path / "copy").mkdir()
    return tmp_path / "copy"


def write(root: Path, files: dict[str, str]) -> Path:
    for name, text in files.items():
        (root / name).parent.mkdir(parents=True, exist_ok=True)
        (root / name).write_text(text)
    return root


def links(root: Path) -> set[str]:
    return {str(path.relative_to(root)) for path in root.rglob("*") if path.is_symlink()}


def test_only_files_that_libraries_do_not_rewrite_become_links(tmp_path: Path, copy: Path) -> None:
    files = {"blobs/a": LARGE, "blobs/b.incomplete": "", "ref": "1", "cache.db": LARGE, "uv/a": "", "../disk/c": "c"}
    cache = write(tmp_path / "cache", files)
    for name, target in {"model": "blobs/a", "moved": "../disk", "cycle": cache, "broken": tmp_path / "no"}.items():
        (cache / name).symlink_to(target)
    os.mkfifo(cache / "pipe")
    mirror(cache, copy)
    assert links(copy) == {"blobs/a", "model", "uv", "cycle"}
    assert [(copy / name).read_text() for name in ("model", "ref", "cache.db", "moved/c")] == [LARGE, "1", LARGE, "c"]
    assert os.listdir(copy / "blobs") == ["a"]


def test_copy_follows_the_original_and_keeps_its_own_changes(tmp_path: Path, copy: Path) -> None:
    cache = write(tmp_path / "cache", {"theirs": "old", "ours": "old", "deleted": LARGE})
    mirror(cache, copy)
    write(copy, {"ours": "new", "own": "new"})
    later = (cache / "ours").stat().st_ctime + 1
    os.utime(copy / "ours", (later, later))
    write(cache, {"theirs": "new", "added": "new"})
    os.utime(cache / "theirs", (0, 0))
    (cache / "deleted").unlink()
    mirror(cache, copy)
    found = {path.name: path.read_text() for path in copy.iterdir()}
    assert found == dict.fromkeys(["theirs", "ours", "own", "added"], "new")


def test_copy_from_a_clock_that_was_ahead_follows_the_original(tmp_path: Path, copy: Path) -> None:
    cache = write(tmp_path / "cache", {"ref": "old"})
    mirror(cache, copy)
    later = (cache / "ref").stat().st_ctime + 5 * 3600
    os.utime(copy / "ref", (later, later))
    mirror(write(cache, {"ref": "new"}), copy)
    assert (copy / "ref").read_text() == "new"


def test_large_directory_stays_readable_through_one_link(tmp_path: Path, copy: Path) -> None:
    cache = write(tmp_path / "cache", {f"images/{number}": "x" for number in range(9)} | {"hub/ref": ""})
    mirror(cache, copy, max_entries=5)
    assert links(copy) == {"images"} and (copy / "images/8").read_text() == "x"
