"""Tests the choice of ports for engines."""

import subprocess
import sys

import pytest

# Without reservations, two of 600 random ports would almost certainly be equal.
RESERVE = "from mosec._engines import ports; print(*(ports.reserve() for _ in range(300)), flush=True); input()"


@pytest.mark.skipif(sys.platform != "linux", reason="needs abstract sockets")
def test_engines_that_are_still_loading_never_have_the_same_port() -> None:
    options = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "text": True}
    command = [sys.executable, "-c", RESERVE]
    with subprocess.Popen(command, **options) as first, subprocess.Popen(command, **options) as second:
        chosen = [int(port) for process in (first, second) for port in process.stdout.readline().split()]
        for process in (first, second):
            process.communicate("\n")
    assert len(set(chosen)) == 600
