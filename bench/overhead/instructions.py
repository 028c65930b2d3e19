"""Counts the instructions of an echo request in `python server.py`, for each given interpreter.

The difference between a short and a long run removes the cost of the start. Requests are sent one after another.
The count varies, because timers fire more often in a slow run. The result is the median and the range of interleaved
rounds. Needs Valgrind and x86-64.
"""

import argparse
import contextlib
import ctypes
import errno
import re
import shlex
import struct
import tempfile
from http.client import HTTPConnection
from pathlib import Path

from figures import spread, table
from run import WORKLOADS, RunningServer

SHORT_RUN, LONG_RUN = 500, 4500


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("pythons", nargs="+", metavar="PYTHON", help="interpreter with a release build of the package")
    parser.add_argument("--rounds", type=int, default=5)
    options = parser.parse_args()
    hide_auxiliary_vector()
    rounds = [[count_per_request(python) for python in options.pythons] for _ in range(options.rounds)]
    builds = zip(options.pythons, *rounds, strict=True)
    rows = ([python, *map(spread, zip(*results, strict=True))] for python, *results in builds)
    print(table(["Build", "Gateway and agent", "Worker"], rows))


def count_per_request(python: str) -> list[float]:
    short, long = count(python, SHORT_RUN), count(python, LONG_RUN)
    return [(more - fewer) / (LONG_RUN - SHORT_RUN) for fewer, more in zip(short, long, strict=True)]


def hide_auxiliary_vector() -> None:
    """Makes `prctl(PR_GET_AUXV)` fail in this process and its children, as before Linux 6.4.

    Valgrind does not emulate this call. The crate rustix would get the address of a vDSO that Valgrind has removed.
    """
    load, jump_if_equal, finish = 0x20, 0x15, 0x06
    prctl, get_auxv, fail, allow = 157, 0x41555856, 0x50000 | errno.EINVAL, 0x7FFF0000
    steps = [
        (load, 0, 0, 0),  # number of the system call
        (jump_if_equal, 0, 3, prctl),
        (load, 0, 0, 16),  # first argument
        (jump_if_equal, 0, 1, get_auxv),
        (finish, 0, 0, fail),
        (finish, 0, 0, allow),
    ]
    code = ctypes.create_string_buffer(b"".join(struct.pack("HBBI", *step) for step in steps))
    program = struct.pack("HP", len(steps), ctypes.addressof(code))
    set_no_new_privileges, set_seccomp, filter_mode = 38, 22, 2
    libc = ctypes.CDLL(None, use_errno=True)
    if libc.prctl(set_no_new_privileges, 1, 0, 0, 0) or libc.prctl(set_seccomp, filter_mode, program):
        raise OSError(ctypes.get_errno(), "cannot install a seccomp filter")


def count(python: str, requests: int) -> tuple[int, int]:
    """Returns the instructions of the main process and of the worker."""
    with tempfile.TemporaryDirectory() as directory:
        valgrind = ["valgrind", "--tool=cachegrind", "--cache-sim=no", "--trace-children=yes"]
        valgrind += [f"--cachegrind-out-file={directory}/%p"]
        command = shlex.join(["env", "PYTHONHASHSEED=0", *valgrind, python, "{script}", "--port", "{port}"])
        with RunningServer(command, WORKLOADS["echo"]) as server:
            server.wait_until_ready()
            with contextlib.closing(HTTPConnection("127.0.0.1", server.port, timeout=60)) as connection:
                for _ in range(requests):
                    connection.request("POST", "/inference", b'{"text": "hello"}')
                    response = connection.getresponse()
                    if b"hello" not in response.read():
                        raise RuntimeError(f"the server responded with status {response.status}")
        reports = [path.read_text() for path in Path(directory).iterdir()]

    def total(command: str) -> int:
        (report,) = (report for report in reports if re.search(f"^cmd: .*{command}", report, re.MULTILINE))
        return int(report.rpartition("summary:")[2])

    return total("echo.py"), total("mosec.runner")


if __name__ == "__main__":
    main()
