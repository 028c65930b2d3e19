"""Write the lock files of all Python, Rust and npm packages, and list the versions that changed.

By default, locked versions change only if the inputs require it. `--upgrade` selects the newest versions that the
inputs allow.
"""

import argparse
import json
import re
import shutil
import subprocess
import sys
import tomllib
from pathlib import Path

ROOT = Path(__file__).resolve().parents[1]
PYTHON = ROOT / "requirements"
NPM_LOCKS = [
    ROOT / directory / "package-lock.json"
    for directory in ("docs/tools/site", "tests/features/observability", "tests/features/observability/drawing", "web")
]
UV = str(Path(sys.executable).with_name("uv"))
# By itself, uv looks for settings only beside and above pyproject.toml.
SETTINGS = ("--config-file", "uv.toml")
# Selects the versions in test.txt for packages that the tests also need.
TESTED_VERSIONS = ("--constraint", "test.txt")
# Options for packages that nodes install. These files have no hashes, because each line can have at most 512 bytes.
FOR_NODES = (*TESTED_VERSIONS, "--no-generate-hashes", "--no-annotate")
# Input file, lock file and options. test.txt must be first, because it constrains others.
PYTHON_LOCKS = [
    ("test.in", "test.txt", ()),
    ("build.in", "build.txt", TESTED_VERSIONS),
    ("demo.in", "demo.txt", TESTED_VERSIONS),
    ("s3.in", "s3.txt", TESTED_VERSIONS),
    ("reference.in", "reference.txt", TESTED_VERSIONS),
    ("models.in", "models.txt", TESTED_VERSIONS),
    ("engines.in", "engines.txt", TESTED_VERSIONS),
    ("clients.in", "clients.txt", TESTED_VERSIONS),
    ("autoscaling.in", "autoscaling.txt", TESTED_VERSIONS),
    ("jobs.in", "jobs.txt", ()),
    ("prefixes.in", "prefixes.txt", TESTED_VERSIONS),
    ("recipes.in", "recipes.txt", ()),
    ("cog.in", "cog.txt", ()),
    ("kserve.in", "kserve.txt", ()),
    ("sagemaker.in", "sagemaker.txt", ()),
    ("truss.in", "truss.txt", ()),
    ("tensors.in", "tensors.txt", ()),
    ("triton.in", "triton.txt", ("--no-deps",)),
    ("vllm.in", "vllm.txt", ("--override", "vllm.overrides")),
    ("release.in", "release.txt", TESTED_VERSIONS),
    ("docs.in", "docs.txt", TESTED_VERSIONS),
    ("newest.in", "newest.txt", ("--python-version", "3.15")),
    ("plasma.in", "plasma.txt", ()),
    ("phoenix.in", "phoenix.txt", ()),
    ("tools.in", "tools.txt", ()),
    ("../examples/chat_engine/requirements.txt", "../examples/chat_engine/requirements.lock", FOR_NODES),
    ("../examples/ocr/requirements.txt", "../examples/ocr/requirements.lock", FOR_NODES),
]
LOCKS = [*((PYTHON / lock).resolve() for _, lock, _ in PYTHON_LOCKS), ROOT / "Cargo.lock", *NPM_LOCKS]


def write_locks(upgrade: bool) -> None:
    for source, lock, options in PYTHON_LOCKS:
        command = [UV, "pip", "compile", "--quiet", *SETTINGS, *options, source, "--output-file", lock]
        command += ["--upgrade"] if upgrade else []
        subprocess.run(command, cwd=PYTHON, check=True, stdout=subprocess.DEVNULL)
    subprocess.run(["cargo", "update", "--quiet", *([] if upgrade else ["--workspace"])], cwd=ROOT, check=True)
    if shutil.which("npm"):
        command = ["npm", "update" if upgrade else "install", "--silent", "--package-lock-only", "--ignore-scripts"]
        for npm_lock in NPM_LOCKS:
            subprocess.run(command, cwd=npm_lock.parent, check=True)
    else:
        print("npm is not installed: package-lock.json was not updated", file=sys.stderr)


def read_versions(lock: Path) -> dict[str, str]:
    """Returns the versions by package name. If a package has several versions, they are joined with commas."""
    text = lock.read_text() if lock.exists() else ""
    if lock.name == "Cargo.lock":
        packages = [(package["name"], package["version"]) for package in tomllib.loads(text)["package"]]
    elif lock.suffix == ".json":
        entries = json.loads(text or "{}").get("packages", {})
        packages = [(path, package["version"]) for path, package in entries.items() if "version" in package]
    else:
        packages = re.findall(r"^([\w.-]+)==([^\s;]+)", text, re.MULTILINE)
    names = dict.fromkeys(name for name, _ in packages)
    return {name: ", ".join(version for other, version in packages if other == name) for name in names}


def list_changes(before: dict[str, str], after: dict[str, str]) -> list[str]:
    names = sorted(before.keys() | after.keys())
    pairs = [(name, before.get(name, "none"), after.get(name, "none")) for name in names]
    return [f"  {name}: {old} -> {new}" for name, old, new in pairs if old != new]


def main() -> None:
    parser = argparse.ArgumentParser(description="Write the lock files and list the versions that changed")
    parser.add_argument("--upgrade", action="store_true", help="select the newest versions that the inputs allow")
    options = parser.parse_args()
    before = [read_versions(lock) for lock in LOCKS]
    write_locks(options.upgrade)
    for lock, old in zip(LOCKS, before, strict=True):
        changed = list_changes(old, read_versions(lock))
        print("\n".join([f"{lock.relative_to(ROOT)}: {len(changed)} changed", *changed]))


if __name__ == "__main__":
    main()
