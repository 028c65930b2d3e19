"""New clones of this repository, which build as they do for a user."""

import argparse
import os
import subprocess
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
# Settings of developers that would change the build or the tests.
IGNORED = ("CARGO_PROFILE_", "CARGO_TARGET_DIR", "CARGO_INCREMENTAL", "RUSTC_WRAPPER", "MAKE", "MFLAGS", "MOSEC_")


def resolve(name: str) -> str:
    command = ["git", "rev-parse", "--quiet", "--verify", "--short=8", f"{name}^{{commit}}"]
    if commit := subprocess.run(command, cwd=ROOT, stdout=subprocess.PIPE, text=True).stdout.strip():
        return commit
    raise argparse.ArgumentTypeError(f"{name!r} is not a commit of this repository")


def create_clone(commit: str, clone: Path) -> None:
    # With hard links, a change of the owner would also change the files of this repository.
    subprocess.run(["git", "clone", "--quiet", "--no-hardlinks", "--no-checkout", ROOT, clone], check=True)
    subprocess.run(["git", "checkout", "--quiet", commit], cwd=clone, check=True)


def default_environment() -> dict[str, str]:
    return {name: value for name, value in os.environ.items() if name != "CI" and not name.startswith(IGNORED)}
