"""Adds a release: builds a commit, runs its programs, and writes its record to tests/releases/data."""

import argparse
import json
import re
import shutil
import subprocess
import sys
import tempfile
import tomllib
from pathlib import Path
from typing import Any

sys.path.append(str(Path(__file__).resolve().parents[1] / "support"))
sys.path.append(str(Path(__file__).resolve().parents[1] / "features"))

import archive
import builder
import command_names
import grpc_names
import job_schema
import live_names
import record_stored
from builder import git
from release import DATA, Release, releases
from release_cluster import ReleaseCluster

STORED_FIELDS = "crates/scheduler/src/state/stored_fields.txt"
FRAMES_EXAMPLE = "crates/link/examples/frames.rs"
# Each string in these directories that looks like a path is tried as a route.
ROUTE_SOURCES = ["gateway/src", "crates/telemetry/src", "crates/types/src/spec/mod.rs"]


def record_names(commit: str, programs: Path) -> dict[str, Any]:
    names: dict[str, Any] = {}
    with ReleaseCluster(names, programs=programs) as cluster:
        pages = command_names.help_pages(cluster)
        names["commands"] = {command: command_names.flags(page) for command, page in pages.items()}
        names["manifest"] = command_names.manifest_keys(cluster)
        names |= json.loads(cluster.run("python", Path(__file__).with_name("python_names.py")).stdout)
        directory = builder.find_path(commit, grpc_names.PROTO_DIRECTORY)
        files = git("ls-tree", "--name-only", commit, f"{directory}/").splitlines()
        names["grpc"] = grpc_names.parse(git("show", f"{commit}:{file}") for file in files if file.endswith(".proto"))

        live_names.prepare(cluster)
        commands = live_names.json_commands(cluster)
        names["json"] = {command: live_names.json_fields(cluster, command) for command in commands}
        names["spec"] = live_names.spec(cluster)
        strings = git("grep", "-hoE", '"/[a-z0-9_./-]*"', commit, "--", *ROUTE_SOURCES)
        paths = sorted(set(re.findall(r'"(.*)"', strings)))
        ports = live_names.ports(cluster)
        names["routes"] = {port: live_names.routes(address, paths) for port, address in ports.items()}
        return names


def record(commit: str, name: str, release: Release) -> None:
    """Writes the record of a commit into a directory, which may contain an earlier record of it."""
    programs = builder.install(name)
    frames = release.directory / "frames.txt"
    # A release that is older than the example keeps its recorded frames.
    if builder.find_path(commit, FRAMES_EXAMPLE):
        frames.write_text(builder.encode_frames(commit))
    if stored_fields := builder.find_path(commit, STORED_FIELDS):
        (release.directory / "stored_fields.txt").write_text(git("show", f"{commit}:{stored_fields}") + "\n")
    if git("ls-tree", commit, *job_schema.SOURCES):
        schema = git("show", *(f"{commit}:{source}" for source in job_schema.SOURCES))
        (release.directory / job_schema.RECORD).write_text(schema + "\n")
        python = ["env", "PYTHONPATH=support:features", sys.executable]
        command = [*python, "-m", "jobs.store.record", f"{programs}/python"]
        release.write("store", json.loads(subprocess.check_output(command, cwd=builder.ROOT / "tests")))

    print("== recording names", flush=True)
    names = record_names(commit, programs)
    release.write("names", names)

    print("== recording stored data", flush=True)
    with tempfile.TemporaryDirectory() as directory:
        expected = record_stored.record(programs, names, Path(directory))
        archive.pack(Path(directory), release.directory / archive.FILE)
    release.write("expected", expected)

    facts = {
        "commit": commit,
        "version": tomllib.loads(git("show", f"{commit}:Cargo.toml"))["workspace"]["package"]["version"],
        "format": expected["cluster"]["backup"]["format"],
        # The fifth byte of each frame.
        "link_version": bytes.fromhex(frames.read_text().split()[1])[4],
        # The number of commits up to this one.
        "order": int(git("rev-list", "--count", commit)),
    }
    release.write("release", facts)
    for path in release.directory.glob("*.json"):
        archive.check_is_neutral(path.name, path.read_bytes())


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("commit", help="commit or tag of the release")
    given = parser.parse_args().commit
    try:
        commit = builder.resolve(given)
    except builder.HistoryError as error:
        sys.exit(f"error: {error}")
    if git("rev-parse", "--is-shallow-repository") == "true":
        sys.exit("error: cannot order releases in a shallow clone: run `git fetch --unshallow`")
    known = [str(release) for release in releases() if release.read("release")["commit"] == commit]
    name = known[0] if known else given if commit.startswith(given) and len(given) <= 8 else commit[:8]

    # A failure must not leave half of a record.
    with tempfile.TemporaryDirectory() as directory:
        draft = Path(directory, name)
        draft.mkdir()
        if (DATA / name).exists():
            shutil.copytree(DATA / name, draft, dirs_exist_ok=True)
        record(commit, name, Release(draft))
        shutil.copytree(draft, DATA / name, dirs_exist_ok=True)
    print(
        f"== commit {(DATA / name).relative_to(builder.ROOT)}, and raise the version in Cargo.toml with the next change"
    )


if __name__ == "__main__":
    main()
