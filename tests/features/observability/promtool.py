"""Runs promtool, and finds the Prometheus server. Uses the installed ones, a container image, or Debian's package.

As a script, it downloads the package in advance.
"""

import fcntl
import os
import shutil
import subprocess
from functools import cache
from pathlib import Path

import pytest
from boards import ROOT

IMAGE = "prom/prometheus:v3.5.0"
UNPACKED = ROOT / "target/promtool"
# Tests of rules use one thread. Fewer garbage collections save a quarter of their CPU time.
GO_SETTINGS = ["GOGC=400", "GOMAXPROCS=1"]


def promtool(directory: Path, *args: str, stdin: str | None = None) -> subprocess.CompletedProcess[str]:
    """Runs promtool in a directory that contains all files it needs."""
    if shutil.which("promtool") or not _has_image():
        command = ["env", *GO_SETTINGS, find_program("promtool")]
    else:
        # Only their owner can read the temporary directories of tests.
        mount = ["-v", f"{directory}:/work:ro", "-w", "/work", f"--user={os.getuid()}"]
        settings = [f"--env={setting}" for setting in GO_SETTINGS]
        command = ["docker", "run", "--rm", "-i", "--network=none", *mount, *settings, "--entrypoint=promtool", IMAGE]
    return subprocess.run([*command, *args], cwd=directory, input=stdin or "", capture_output=True, text=True)


def find_program(name: str) -> str:
    """Returns the path of `prometheus` or `promtool`."""
    if installed := shutil.which(name):
        return installed
    path = UNPACKED / "usr/bin" / name
    UNPACKED.mkdir(parents=True, exist_ok=True)
    with (UNPACKED / "lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)  # tests in other processes may be unpacking it
        if not path.exists():
            _unpack()
    return str(path)


@cache
def _has_image() -> bool:
    if not shutil.which("docker"):
        return False
    return subprocess.run(["docker", "image", "inspect", IMAGE], capture_output=True).returncode == 0


def _unpack() -> None:
    """Downloads and unpacks Debian's package. Does not install it, because this would start Prometheus."""
    if not shutil.which("apt-get"):
        pytest.skip("Prometheus is not installed, and there is no apt-get to download it")
    subprocess.run(["apt-get", "download", "-q", "prometheus"], cwd=UNPACKED, check=True, capture_output=True)
    [package] = UNPACKED.glob("prometheus_*.deb")
    subprocess.run(["dpkg", "-x", package, UNPACKED], check=True)


if __name__ == "__main__":
    print(find_program("prometheus"))
