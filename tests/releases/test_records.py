"""The records of releases are complete, and this build is not mistaken for a release."""

import subprocess
import tomllib

import archive
import builder
import pytest
from kit import PROGRAMS
from release import DATA, releases


def numbers(version: str) -> list[int]:
    return [int(number) for number in version.partition("-")[0].split(".")]


def test_every_directory_is_a_whole_record():
    assert releases()
    for directory in DATA.iterdir():
        for name in ["release.json", "names.json", "expected.json", "frames.txt", archive.FILE]:
            assert (directory / name).exists(), f"{directory / name} is missing: add the release again"


def test_a_changed_build_has_a_higher_version_than_the_newest_release():
    version = tomllib.loads((builder.ROOT / "Cargo.toml").read_text())["workspace"]["package"]["version"]
    shown = subprocess.check_output([PROGRAMS / "mosectl", "--version"], text=True)
    assert version in shown, "install the wheel with `make wheel-dev`"
    newest = releases()[-1].read("release")
    if numbers(version) > numbers(newest["version"]):
        return
    # The commit that adds the record of a release still has its version.
    changed = builder.git(
        "diff", "--name-only", builder.resolve(newest["commit"]), "--", ":!tests/releases/data", ":!*.md"
    )
    assert not changed, f"{newest['version']} is released: raise the version in Cargo.toml"


def test_a_shallow_clone_is_explained(tmp_path, monkeypatch):
    def git(*arguments):
        subprocess.run(["git", "-c", "user.name=a", "-c", "user.email=a@b", *arguments], cwd=tmp_path, check=True)

    git("init", "--quiet", "whole")
    for message in ["first", "second"]:
        git("-C", "whole", "commit", "--quiet", "--allow-empty", "--no-gpg-sign", f"--message={message}")
    git("clone", "--quiet", "--depth=1", (tmp_path / "whole").as_uri(), "shallow")
    monkeypatch.setattr(builder, "ROOT", tmp_path / "shallow")
    with pytest.raises(builder.HistoryError, match="git fetch --unshallow"):
        builder.resolve(releases()[-1].read("release")["commit"])
