"""Plays the node agent for a template. The forks evaluate an expression instead of serving requests."""

import json
import socket
import sys
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from kit import TIMEOUT, Process
from kit.process import environment

PROGRAM = """
import json, os, sys
from mosec import runner
from mosec._preload import template

runner._set_up_output()
fork = template.run(runner._load_in_template)
spec = json.loads(input())
fork.become_replica(spec)
os.write(0, json.dumps(eval(spec["expression"], vars(sys.modules["model"]))).encode())
"""
WORKER = """
class Model(Worker):
    def forward(self, data):
        return data
"""


class Template(Process):
    """`code`: the start of the module. `members`: further lines of its class. `spec`: changes of the configuration."""

    def __init__(
        self,
        directory: Path,
        code: str,
        members: str = "",
        env: Mapping[str, Any] = {},
        stage: Mapping[str, Any] = {},
        **spec: Any,
    ):
        (directory / "model.py").write_text(f"import os, sys\nfrom mosec import Worker\n{code}\n{WORKER}{members}")
        self.socket, other = socket.socketpair()
        self.socket.settimeout(TIMEOUT)
        with other:
            options = {"stdin": other, "env": environment({"OMP_NUM_THREADS": None} | env), "start_new_session": True}
            super().__init__([sys.executable, "-c", PROGRAM], directory / "output", **options)
        stage = {"module": "model", "class": "Model", "preload": True} | stage
        self.socket.sendall(line({"source": {"dir": str(directory)}, "stage": stage, "replica": 1} | spec))

    def __exit__(self, *_error: object) -> None:
        self.socket.close()
        self.kill()

    def receive(self) -> Any:
        with self.socket.makefile("rb", buffering=0) as file:
            return json.loads(file.readline())

    def assert_ready(self) -> None:
        assert (message := self.receive())["type"] == "ready", message

    def evaluate(
        self, expression: str, env: Mapping[str, Any] = {}, fds: Mapping[str, Any] = {}, status: int = 0, **spec: Any
    ) -> Any:
        """Returns the value in a new fork, which must end with `status`."""
        control, other = socket.socketpair()
        control.settimeout(TIMEOUT)
        with other:
            request = line({"env": env, "fds": ["control", *fds]})
            socket.send_fds(self.socket, [request], [other.fileno(), *fds.values()])
        pid = self.receive()["pid"]
        with control, control.makefile() as file:
            control.sendall(line({"replica": 1, "expression": expression} | spec))
            result = file.read()
        assert self.receive() == {"type": "ended", "pid": pid, "status": status}, self.output
        return json.loads(result or "null")


def line(message: object) -> bytes:
    return f"{json.dumps(message)}\n".encode()
