"""A worker that evaluates the expressions of a request, to show what the code of a pipeline can do."""

import ctypes
import errno
import os
import socket
import subprocess
import sys
from pathlib import Path

import mosec

PTRACE_SEIZE = 0x4206


def read(path):
    with open(path, "rb") as file:
        file.read(1)


def open_for_writing(path):
    os.close(os.open(path, os.O_WRONLY))


def create_in(directory):
    Path(directory, f"probe-{os.getpid()}").touch()
    Path(directory, f"probe-{os.getpid()}").unlink()


def read_through(make_link, path):
    link = Path(os.environ["TMPDIR"], f"link-{os.urandom(4).hex()}")
    make_link(path, link)
    read(link)


def rename_and_back(path):
    os.rename(path, f"{path}-moved")
    os.rename(f"{path}-moved", path)


def read_after_chmod(path):
    os.chmod(path, 0o700)
    read(path)


def read_in_child(path):
    code = "import sys; open(sys.argv[1], 'rb')"
    if subprocess.run([sys.executable, "-S", "-c", code, path], stderr=subprocess.DEVNULL).returncode:
        raise PermissionError(errno.EACCES, path)


def trace(pid):
    """Attaches to a process without stopping it. The end of the child detaches."""
    if (child := os.fork()) == 0:
        failed = ctypes.CDLL(None, use_errno=True).ptrace(PTRACE_SEIZE, pid, None, None)
        os._exit(ctypes.get_errno() if failed else 0)
    if number := os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]):
        raise OSError(number, "ptrace")


def connect(address):
    with socket.socket(socket.AF_UNIX) as client:
        client.connect(address)


def shared_memory_has(reversed_text):
    """The text is reversed, because this request is in shared memory too."""
    lines = [line.split() for line in Path("/proc/self/maps").read_text().splitlines()]
    ranges = [[int(end, 16) for end in line[0].split("-")] for line in lines if line[1] == "rw-s"]
    return any(reversed_text[::-1].encode() in ctypes.string_at(start, end - start) for start, end in ranges)


def evaluate(expression):
    try:
        return eval(expression)
    except OSError as error:
        return errno.errorcode[error.errno]


class Probe(mosec.Worker):
    def __init__(self, at_start="None"):
        eval(at_start)

    def forward(self, expressions):
        return {name: evaluate(expression) for name, expression in expressions.items()}


class AsyncProbe(Probe):
    async def forward(self, expressions):
        return super().forward(expressions)
