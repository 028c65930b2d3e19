"""Installs the wheels and serves with them in a sandbox that has only glibc 2.17, one Python and loopback."""

import json
import shutil
import subprocess
from pathlib import Path

import pytest

ROOT = Path(__file__).resolve().parents[3]
BUBBLEWRAP = ROOT / "target/sandbox-env/bin/bwrap"
# Makes the kernel start aarch64 programs with QEMU. The rule applies only in the new user namespace (Linux 6.7).
# It matches the first bytes of an ELF file, and the processor at offset 18. `F` opens QEMU now, outside of the sandbox.
ELF_START, AARCH64 = r"\x7fELF" + r"\x00" * 14, r"\xb7\x00"
MASK = r"\xff" * 4 + r"\x00" * 14 + r"\xff" * 2
REGISTER = """
mount -t binfmt_misc none /proc/sys/fs/binfmt_misc && printf %s "$0" >/proc/sys/fs/binfmt_misc/register && exec "$@"
"""


def emulator():
    qemu = shutil.which("qemu-aarch64-static")
    assert qemu, "qemu-aarch64-static is not on the PATH (Debian: apt-get install qemu-user-static)"
    rule = f":aarch64:M::{ELF_START}{AARCH64}:{MASK}:{qemu}:F"
    return ["unshare", "--user", "--map-root-user", "--mount", "sh", "-c", REGISTER, rule]


def install_and_serve(wheel, processor, python, env):
    """Runs install.py as an ordinary user, and prints its facts."""
    system = ROOT / f"target/systems/{processor}-{python}"
    libraries = system / f"{processor}-conda-linux-gnu/sysroot/lib64"
    command = emulator() if processor == "aarch64" else []
    command += [BUBBLEWRAP, "--unshare-all", "--uid", "1000", "--gid", "1000", "--die-with-parent", "--clearenv"]
    command += ["--proc", "/proc", "--dev", "/dev", "--tmpfs", "/tmp", "--chdir", "/tmp"]
    command += ["--ro-bind", libraries, "/lib64", "--symlink", "lib64", "/lib"]
    for path in (system, wheel, ROOT / "tests/environments/wheels", ROOT / "tests/support/kit"):
        command += ["--ro-bind", path, path]
    for name, value in ({"PATH": system / "bin", "HOME": "/tmp"} | env).items():
        command += ["--setenv", name, value]
    command += [system / "bin/python", ROOT / "tests/environments/wheels/install.py", wheel]
    done = subprocess.run(command, capture_output=True, text=True, timeout=1800)
    assert done.returncode == 0, done.stderr
    print(done.stdout, end="")
    facts = json.loads(done.stdout)
    assert facts["python"].startswith(f"{python}.")
    assert (facts["processor"], facts["libc"], facts["compilers"]) == (processor, "glibc 2.17", [])


@pytest.mark.parametrize("python", ["3.11", "3.12", "3.13", "3.14"])
def test_x86_64(wheels, python):
    install_and_serve(wheels["x86_64"], "x86_64", python, {})


@pytest.mark.parametrize("model", ["cortex-a53", "neoverse-n1"])
def test_aarch64(wheels, model):
    """The first processor has only the instructions of ARMv8.0. The second is common in servers."""
    install_and_serve(wheels["aarch64"], "aarch64", "3.12", {"QEMU_CPU": model})
