"""Checks that CI runs each test once, that it compiles each library once, and that each crate compiles by itself."""

import re
import shutil
import subprocess

import pytest
from kit import ROOT


def lines(*command):
    return subprocess.check_output(command, cwd=ROOT, text=True).splitlines()


def test_the_wheel_for_tests_has_the_features_of_the_rust_tests():
    tree = ["cargo", "tree", "--prefix=none", "--format={p} {f}"]
    wheel = lines(*tree, "--package=mosec-python", "--features=shared-with-tests", "--edges=no-dev")[1:]
    used, compiled = ({line.removesuffix(" (*)") for line in found} for found in (wheel, lines(*tree, "--workspace")))
    assert used - compiled == set(), "add the features of tests to `shared-with-tests` in python-worker/Cargo.toml"


@pytest.mark.long
def test_each_crate_compiles_without_the_features_that_other_crates_request():
    members = lines("cargo", "tree", "--workspace", "--depth=0", "--prefix=none")
    packages = [line.split()[0] for line in members if line]
    check = ["cargo", "check", "--locked", "--all-targets", "--package"]
    failed = [package for package in packages if subprocess.run([*check, package], cwd=ROOT).returncode]
    assert packages and failed == []


@pytest.mark.skipif(not shutil.which("cargo-nextest"), reason="cargo-nextest is not installed")
def test_each_rust_test_is_in_one_profile():
    listing = ["cargo", "nextest", "list", "--workspace", "--message-format=oneline", "--profile"]
    selected = [test for profile in ("quick", "cluster", "timing") for test in lines(*listing, profile)]
    assert selected and sorted(selected) == sorted(lines(*listing, "default"))


def test_each_suite_is_a_step_of_ci():
    suites = set(re.findall(r"^(test-[a-z-]+):", (ROOT / "tests/suites.mk").read_text(), re.MULTILINE))
    steps = set(re.findall(r"[a-z-]+", " ".join(lines("env", "COLUMNS=1000", ".ci/run", "--help"))))
    in_make_test = {"test-python", "test-rust", "test-tensors"}
    assert suites - steps == {"test-slow", "test-python-quick", "test-images", "test-vllm"} | in_make_test
    assert "test" in steps
