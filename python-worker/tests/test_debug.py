"""Tests `--debug` in a real terminal."""

import contextlib
import os
import re
import select
import signal
import subprocess
import sys
import termios
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest
from kit import TIMEOUT, fetch, is_running, wait_until

SERVICE = """
import os
from mosec import Server, Worker

class Batches(Worker):
    def forward(self, data):
        breakpoint()
        return 1 / data["x"]

class Parts(Worker):
    async def forward(self, data):
        breakpoint()
        yield str(1 / data["x"])

if __name__ == "__main__":
    server = Server()
    server.append_worker(Batches, num=2, env=[{"A": "1"}, {"A": "2"}], timeout=0.05, route="/batches")
    server.append_worker(Parts, timeout=0.05, route="/parts")
    server.run()
"""
# Makes standard input the controlling terminal, as a shell does, and runs a command.
LOGIN = "import os, sys; os.login_tty(0); {}; os.execv(sys.executable, [sys.executable, *sys.argv[1:]])"


class Terminal:
    def __init__(self, keyboard: int, device: int, process: subprocess.Popen[bytes]) -> None:
        self.keyboard, self.device, self.process = keyboard, device, process
        self.output = ""
        self._position = 0

    def type(self, text: str) -> None:
        os.write(self.keyboard, text.encode())

    def expect(self, pattern: str) -> re.Match[str]:
        """Waits for output after the previous match."""
        deadline = time.monotonic() + TIMEOUT
        while (match := re.compile(pattern).search(self.output, self._position)) is None:
            remaining = max(0, deadline - time.monotonic())
            assert select.select([self.keyboard], [], [], remaining)[0], f"no {pattern!r} in:\n{self.output}"
            self.output += os.read(self.keyboard, 65536).decode(errors="replace")
        self._position = match.end()
        return match

    def has_exited(self) -> bool:
        """Reads the output, because macOS delays the exit until then."""
        if select.select([self.keyboard], [], [], 0)[0]:
            self.output += os.read(self.keyboard, 65536).decode(errors="replace")
        return self.process.poll() is not None

    def address(self) -> str:
        return self.expect(r'http service is running addr="(127.0.0.1:\d+)"')[1]


@contextlib.contextmanager
def run_in_terminal(directory: Path, *options: str, setup: str = "pass") -> Iterator[Terminal]:
    (directory / "server.py").write_text(SERVICE)
    keyboard, device = os.openpty()
    command = [sys.executable, "-c", LOGIN.format(setup), "server.py", "--address", "127.0.0.1", "--port", "0"]
    process = subprocess.Popen([*command, *options], cwd=directory, stdin=device)
    try:
        yield Terminal(keyboard, device, process)
    finally:
        process.kill()
        os.close(keyboard)
        os.close(device)
        process.wait(TIMEOUT)


def test_breakpoint_works_in_the_terminal(tmp_path: Path) -> None:
    options = ("--debug", "--timeout", "50", "--forward-grace", "0")
    with ThreadPoolExecutor(1) as threads, run_in_terminal(tmp_path, *options) as terminal:
        settings = termios.tcgetattr(terminal.device)
        terminal.expect("each stage has one worker, timeouts are off")
        address = terminal.address()
        for path, expected in [("/batches", b"0.25"), ("/parts", b"data: 0.25\n\n")]:
            response = threads.submit(fetch, address + path, b'{"x": 2}')
            terminal.expect(r"\(Pdb\) ")
            # Exceeds all timeouts, and the time after which a blocked event loop is reported.
            terminal.type("import time; time.sleep(0.5); data['x'] *= 2; data\n")
            terminal.expect(r"\{'x': 4\}")
            terminal.type("continue\n")
            assert response.result(TIMEOUT)[::2] == (200, expected)

        response = threads.submit(fetch, f"{address}/batches", b'{"x": 0}')
        terminal.expect(r"\(Pdb\) ")
        terminal.type("continue\n")
        terminal.expect(r'most recent call last\):\s+File "[^"]*/server.py", line 8, in forward')
        assert response.result(TIMEOUT)[0] == 500

        threads.submit(fetch, f"{address}/batches", b'{"x": 1}')
        terminal.expect(r"\(Pdb\) ")
        terminal.type("p os.getpid(), os.environ['A']\n")
        pid = int(terminal.expect(r"\((\d+), '1'\)")[1])
        terminal.expect(r"\(Pdb\) ")
        terminal.type("\x03")
        terminal.expect("terminating server")
        wait_until(terminal.has_exited, "the server ends")
        assert terminal.process.returncode == 0
        wait_until(lambda: not is_running(pid), "the worker at the breakpoint ends")
        if sys.platform == "linux":  # macOS revokes a terminal at the end of its session
            assert termios.tcgetattr(terminal.device) == settings
        assert "|2>" not in terminal.output and "blocking call" not in terminal.output


@pytest.mark.parametrize(
    ("options", "setup"),
    [
        ([], "os.environ['MOSEC_DEBUG'] = '1'"),
        (["--debug"], "os.dup2(os.open(os.devnull, os.O_RDONLY), 0)"),
    ],
)
def test_services_in_production_keep_their_replicas(tmp_path: Path, options: list[str], setup: str) -> None:
    with run_in_terminal(tmp_path, *options, setup=setup) as terminal:
        terminal.expect(r"<Batches_1\|2> socket connected")
        assert "timeouts are off" not in terminal.output
        terminal.process.send_signal(signal.SIGTERM)
        terminal.expect("mosec cleanup completed")
