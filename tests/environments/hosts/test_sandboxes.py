"""Scripts and clusters serve in the sandboxes of container platforms, and end the children of their workers."""

import os
import platform
import sys

import pytest
from kit import ROOT, Sandbox

# Refuses the system calls from 335 on, which x86-64 has gained after Linux 4.18.
OLD_KERNEL = """
import ctypes, errno, os, struct, sys
steps = [(0x20, 0, 0, 0), (0x35, 0, 1, 335), (6, 0, 0, 0x50000 | errno.ENOSYS), (6, 0, 0, 0x7FFF0000)]
code = ctypes.create_string_buffer(b"".join(struct.pack("HBBI", *step) for step in steps))
libc, word = ctypes.CDLL(None, use_errno=True), ctypes.c_ulong
assert libc.prctl(38, word(1), word(0), word(0), word(0)) == 0  # PR_SET_NO_NEW_PRIVS
assert libc.prctl(22, word(2), struct.pack("HP", len(steps), ctypes.addressof(code))) == 0  # PR_SET_SECCOMP
assert libc.syscall(434, os.getpid(), 0) == -1 and ctypes.get_errno() == errno.ENOSYS  # pidfd_open
os.execvp(sys.argv[1], sys.argv[1:])
"""
both_modes = pytest.mark.parametrize("mode", ["script", "cluster"])
needs_root = pytest.mark.skipif(os.geteuid() != 0, reason="needs root")


def serve(mode, *launcher):
    script = ROOT / "tests/environments/hosts/sandboxed.py"
    command = ["env", "-i", f"PYTHONPATH={ROOT}/tests/support", sys.executable, "-B", script, mode]
    with Sandbox() as box:
        done = box.run(*launcher, *command, cwd="/")
    assert "served" in done.stdout, done.stderr


@pytest.fixture(scope="module")
def runsc():
    with Sandbox() as box:
        box.run("sh", "-c", "apt-get download -qq runsc && dpkg-deb --extract runsc_*.deb .")
        yield [box.directory / "usr/bin/runsc", f"--root={box.directory}/state"]


@pytest.mark.parametrize("mode", ["script", "preload"])
def test_with_a_hard_limit_for_locks(mode):
    serve(mode, "prlimit", "--locks=100")


@pytest.mark.long
@needs_root
@both_modes
def test_under_gvisor(runsc, mode):
    serve(mode, "unshare", "--net", *runsc, "--ignore-cgroups", "--network=none", "do")


@pytest.mark.long
@pytest.mark.skipif(platform.machine() != "x86_64", reason="needs x86-64")
@both_modes
def test_with_the_system_calls_of_linux_4_18(mode):
    serve(mode, sys.executable, "-c", OLD_KERNEL)


@pytest.mark.long
@needs_root
@both_modes
def test_as_an_unknown_user_on_a_read_only_root(mode):
    launcher = [ROOT / "target/sandbox-env/bin/bwrap", "--unshare-net", "--unshare-pid", "--die-with-parent"]
    launcher += ["--ro-bind", "/", "/", "--dev", "/dev", "--proc", "/proc", "--perms", 1777, "--tmpfs", "/tmp"]
    launcher += ["--perms", 1777, "--size", 64 << 20, "--tmpfs", "/dev/shm"]
    launcher += ["--dir", ROOT, "--ro-bind", ROOT, ROOT]  # The repository may be below /tmp.
    serve(mode, *launcher, "setpriv", "--reuid=1000140000", "--regid=0", "--clear-groups")
