"""Tests that a program which cannot use its data directory names this directory."""

import subprocess
import sys
from pathlib import Path

from kit import TIMEOUT


def run(program: str, *arguments: str) -> "subprocess.CompletedProcess[str]":
    command = [Path(sys.executable).with_name(program), *arguments]
    return subprocess.run(command, capture_output=True, text=True, timeout=TIMEOUT)


def test_member_names_a_data_directory_that_it_cannot_create(tmp_path: Path) -> None:
    ca, identity, data = f"--dir={tmp_path / 'ca'}", tmp_path / "member", tmp_path / "file"
    run("mosectl", "ca", "init", ca).check_returncode()
    run("mosectl", "ca", "issue", ca, "--role=control-plane", "--name=member", f"--out={identity}").check_returncode()
    data.touch()
    flags = (f"--identity={identity}", "--cluster-id=test", "--listen=127.0.0.1:0", f"--data-dir={data}")
    done = run("mosec-control-plane", *flags)
    assert done.returncode == 1 and f"data directory {data}" in done.stderr, done.stderr
