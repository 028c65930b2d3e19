"""Runs a command without the file systems and system calls of Linux that macOS lacks. Needs its own mount namespace.

epoll, eventfd, futex and pairs of SEQPACKET sockets remain, because tokio and Rust's library need them on Linux.
"""

import ctypes
import errno
import os
import platform
import socket
import struct
import sys

ALL_BITS = 0xFFFFFFFF
# The numbers on x86-64 and ARM64. A call is refused if its argument with this index, after a mask, has this value.
REFUSED = {
    "memfd_create": (319, 279, 0, 0, 0),
    "fallocate": (285, 47, 0, 0, 0),
    "timerfd_create": (283, 85, 0, 0, 0),
    "pidfd_send_signal": (424, 424, 0, 0, 0),
    "pidfd_open": (434, 434, 0, 0, 0),
    "close_range": (436, 436, 0, 0, 0),
    "landlock_create_ruleset": (444, 444, 0, 0, 0),
    "sched_getaffinity": (204, 123, 0, 0, 0),
    "prctl": (157, 167, 0, 0, 0),
    "prlimit(RLIMIT_LOCKS)": (302, 261, 1, ALL_BITS, 10),
    "socket(SEQPACKET)": (41, 198, 1, 0xF, socket.SOCK_SEQPACKET),
    "openat(O_PATH)": (257, 56, 2, os.O_PATH, os.O_PATH),
}
LOAD, AND, JUMP_IF_EQUAL, RETURN = 0x20, 0x54, 0x15, 6
libc, word = ctypes.CDLL(None, use_errno=True), ctypes.c_ulong


def hide_file_systems():
    for path in (b"/proc", b"/sys", b"/dev/shm"):
        assert libc.mount(b"none", path, b"tmpfs", word(1), None) == 0, os.strerror(ctypes.get_errno())  # MS_RDONLY


def refuse_calls():
    steps = []
    for *numbers, index, mask, value in REFUSED.values():
        number = numbers[["x86_64", "aarch64"].index(platform.machine())]
        steps += [(LOAD, 0, 0, 0), (JUMP_IF_EQUAL, 0, 4, number), (LOAD, 0, 0, 16 + 8 * index), (AND, 0, 0, mask)]
        steps += [(JUMP_IF_EQUAL, 0, 1, value), (RETURN, 0, 0, 0x50000 | errno.ENOSYS)]
    steps.append((RETURN, 0, 0, 0x7FFF0000))  # SECCOMP_RET_ALLOW
    code = ctypes.create_string_buffer(b"".join(struct.pack("HBBI", *step) for step in steps))
    assert libc.prctl(38, word(1), word(0), word(0), word(0)) == 0  # PR_SET_NO_NEW_PRIVS
    assert libc.prctl(22, word(2), struct.pack("HP", len(steps), ctypes.addressof(code))) == 0  # PR_SET_SECCOMP


if __name__ == "__main__":
    hide_file_systems()
    refuse_calls()
    os.execvp(sys.argv[1], sys.argv[1:])
