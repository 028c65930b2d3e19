"""Workers that create contexts on the stand-in for NVIDIA's driver on request."""

import os
import subprocess

import mosec


def create_context(gpu, pid):
    with open(os.environ["CONTEXTS"], "a") as file:
        file.write(f"{gpu} {pid}\n")


class Lazy(mosec.Worker):
    """Uses the GPU with the number in the request, in a child process. Ignores other requests."""

    def forward(self, gpu):
        if isinstance(gpu, int):
            self.child = subprocess.Popen(["sleep", "600"])
            create_context(gpu, self.child.pid)
        return os.getpid()


class WithExample(Lazy):
    example = "none"
