"""Checks what `make demo` and `make test` need and build, without building it."""

import os
import re
import shutil
import subprocess
import sys
from pathlib import Path

import pytest
from kit import ROOT


def make(*arguments: str, path: str = os.environ["PATH"]) -> subprocess.CompletedProcess[str]:
    env = {"PATH": path, "HOME": str(Path.home())}
    return subprocess.run(["make", *arguments], cwd=ROOT, env=env, capture_output=True, text=True)


def plan(*arguments: str) -> str:
    done = make("--dry-run", "--always-make", *arguments)
    assert done.returncode == 0, done.stderr
    return done.stdout


def builds(*arguments: str) -> set[str]:
    return {line for line in plan(*arguments).splitlines() if "maturin build" in line}


@pytest.fixture
def bare_path(tmp_path: Path) -> str:
    for name in ("make", "sed", "sort", "find", "cksum"):
        (tmp_path / name).symlink_to(str(shutil.which(name)))
    return str(tmp_path)


def test_the_demo_and_the_tests_share_a_build() -> None:
    [build] = builds("demo") | builds("test")
    assert "--profile dev" in build
    assert plan("demo").count("not optimized") == 1
    assert "requirements/test.txt" not in plan("demo")


@pytest.mark.parametrize("command", ["demo OPTIMIZED=1", "bench", "bench-model", "bench-report"])
def test_measurements_use_the_optimized_build(command: str) -> None:
    [build] = builds(*command.split())
    assert "--release" in build and "not optimized" not in plan(*command.split())


@pytest.mark.parametrize("target", ["demo", "test"])
def test_all_missing_tools_are_named_before_anything_starts(target: str, bare_path: str) -> None:
    done = make("--keep-going", target, path=bare_path)
    assert done.returncode and not done.stdout
    for tool in ["Rust", "a C compiler", "Python", *(["git", "curl", "openssl"] if target == "test" else [])]:
        assert f"`make {target}` needs {tool}" in done.stderr


@pytest.mark.parametrize(("version", "is_old"), [("1.9.0", True), ("1.89.1", True), ("1.200.0-nightly", False)])
def test_an_old_rust_is_named(version: str, is_old: bool, bare_path: str) -> None:
    errors = make("test", f"CARGO=echo cargo {version}", f"PYTHON={sys.executable}", path=bare_path).stderr
    assert ("needs Rust" in errors) == is_old and "needs Python" not in errors


def imitate_mac(directory: str, version: str = "15.0", processor: str = "arm64") -> None:
    programs = {"sw_vers": f"echo {version}", "uname": f'[ "$1" = -m ] && echo {processor} || echo Darwin'}
    for name, command in programs.items():
        Path(directory, name).write_text(f"#!/bin/sh\n{command}\n")
        Path(directory, name).chmod(0o755)


@pytest.mark.parametrize(
    ("version", "processor", "is_refused"),
    [("14.7.1", "arm64", True), ("15.0", "x86_64", True), ("26", "arm64", False)],
)
def test_a_mac_without_wheels_is_named(version: str, processor: str, is_refused: bool, bare_path: str) -> None:
    imitate_mac(bare_path, version, processor)
    errors = make("demo", f"PYTHON={sys.executable}", path=bare_path).stderr
    assert ("needs macOS 15" in errors) == is_refused and "xcode-select" in errors


def test_a_mac_runs_no_command_that_only_linux_has(tmp_path: Path) -> None:
    imitate_mac(str(tmp_path))
    done = make("--dry-run", "--always-make", "demo", "test", path=f"{tmp_path}:{os.environ['PATH']}")
    assert done.returncode == 0, done.stderr
    assert "leaving out test-tensors" in done.stdout and "python-worker/tests" in done.stdout
    assert not re.findall(r"\b(apt-get|flock|micromamba|nproc|sha256sum|timeout|unshare) ", done.stdout)


def test_the_makefiles_avoid_what_make_and_find_lack_on_a_mac() -> None:
    included = re.findall(r"\S+\.mk", (ROOT / "Makefile").read_text())
    text = "".join((ROOT / name).read_text() for name in ("Makefile", *included))
    newer = (
        r": private |^undefine |^define .*=|^\S+ (?:!|::)= |&:|\.ONESHELL|\$\((?:file|let) |\$\(shell [^)]*#|-printf"
    )
    assert not re.findall(newer, text, re.MULTILINE)
