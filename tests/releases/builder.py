"""Builds a release from git history, as a wheel without optimizations in its own virtual environment."""

import contextlib
import fcntl
import os
import shutil
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

from release import releases

ROOT = Path(__file__).resolve().parents[2]
CACHE = ROOT / "target/releases"
# All releases share these two directories, so that their dependencies are compiled once.
SOURCE = CACHE / "source"
TARGET = CACHE / "build"
# The places up to release 0.4.0.
FORMER_PATHS = {
    "crates/api/proto": "crates/wire/proto",
    "crates/link/examples/frames.rs": "crates/wire/examples/frames.rs",
    "crates/scheduler/src/state/stored_fields.txt": "control-plane/src/state/stored_fields.txt",
}


class HistoryError(Exception):
    """The clone does not contain a commit."""


def git(*arguments: str) -> str:
    return subprocess.run(["git", *arguments], cwd=ROOT, check=True, capture_output=True, text=True).stdout.strip()


def resolve(commit: str) -> str:
    """Returns the full hash of a commit."""
    try:
        return git("rev-parse", "--verify", "--end-of-options", f"{commit}^{{commit}}")
    except subprocess.CalledProcessError as error:
        if "not a git repository" in error.stderr:
            problem = f"{ROOT} is not a git clone: clone the repository with its history"
        elif git("rev-parse", "--is-shallow-repository") == "true":
            problem = "this clone is shallow: run `git fetch --unshallow`"
        else:
            problem = "this clone does not contain it: check the name, or run `git fetch`"
        raise HistoryError(f"cannot read commit {commit}, because {problem}") from None


def install(commit: str) -> Path:
    """Returns the directory with the programs of a release. Builds them if they are not in the cache."""
    directory = CACHE / commit
    finished = directory / "finished"
    with source_lock():
        if not finished.exists():
            wheel = _wheel(commit)
            shutil.rmtree(directory, ignore_errors=True)
            subprocess.run([sys.executable, "-m", "venv", "--without-pip", directory], check=True)
            pip = [sys.executable, "-m", "pip", f"--python={directory / 'bin/python'}", "--disable-pip-version-check"]
            subprocess.run([*pip, "install", "--quiet", "--no-index", "--no-deps", str(wheel)], check=True)
            finished.touch()
    return directory / "bin"


def find_path(commit: str, path: str) -> str | None:
    """Returns where a commit has a file or directory of this checkout, or `None` if it does not have it."""
    return next((each for each in (path, FORMER_PATHS.get(path)) if each and git("ls-tree", commit, each)), None)


def encode_frames(commit: str) -> str:
    """Returns one frame of each kind from the encoder of a release."""
    with source_lock():
        _export(commit)
        return _build("cargo", "run", "--locked", "--example=frames")


@contextlib.contextmanager
def source_lock() -> Iterator[None]:
    """Keeps other processes from replacing the shared source directory."""
    CACHE.mkdir(parents=True, exist_ok=True)
    with open(CACHE / "lock", "w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        yield


def _wheel(commit: str) -> Path:
    """Returns the wheel of a commit, and builds it if necessary. `.ci/cache` keeps it between runs."""
    directory = CACHE / "wheels" / resolve(commit)
    if not directory.exists():
        _export(commit)
        manifest = [] if (SOURCE / "pyproject.toml").exists() else ["--manifest-path=python-worker/Cargo.toml"]
        maturin = Path(sys.executable).with_name("maturin")
        # With the same features as in `make wheel-dev`, most of its compiled libraries can be used.
        has_list = "shared-with-tests" in (SOURCE / "python-worker/Cargo.toml").read_text()
        features = f"--features=extension-module,{'shared-with-tests' if has_list else 'tokio/test-util'}"
        _build(str(maturin), "build", "--profile=dev", "--locked", "--out=built", features, *manifest)
        directory.parent.mkdir(exist_ok=True)
        (SOURCE / "built").rename(directory)
    (wheel,) = directory.glob("*.whl")
    return wheel


def _export(commit: str) -> None:
    """Puts the files of a commit into the source directory, unless they are already there."""
    full, marker = resolve(commit), SOURCE / ".commit"
    if marker.exists() and marker.read_text() == full:
        return
    shutil.rmtree(SOURCE, ignore_errors=True)
    SOURCE.mkdir()
    archive = subprocess.run(["git", "archive", full], cwd=ROOT, check=True, stdout=subprocess.PIPE).stdout
    # Cargo compares modification times. With the time of the commit, it would reuse the crates of another release that
    # has the same version number.
    subprocess.run(["tar", "--extract", "--touch"], cwd=SOURCE, input=archive, check=True)
    marker.write_text(full)


def _build(*command: str) -> str:
    settings = {
        "CARGO_TARGET_DIR": str(TARGET),
        "CARGO_INCREMENTAL": "0",
        "CARGO_PROFILE_DEV_DEBUG": "false",
        # A build script that asks git for the commit must not find the one of the surrounding clone.
        "GIT_CEILING_DIRECTORIES": str(CACHE),
    }
    environment = os.environ | settings
    return subprocess.run(command, cwd=SOURCE, env=environment, check=True, stdout=subprocess.PIPE, text=True).stdout


if __name__ == "__main__":
    # No test runs the first release, because its links are not compatible. Short tests run only the newest one.
    for release in releases()[1:] if sys.argv[1:] == ["--all"] else releases()[-1:]:
        install(str(release))
