"""Two stages. Workers of the second stage fail to start while the file in the variable `FAIL_IF_EXISTS` exists."""

import os

from mosec import Worker


class Echo(Worker):
    def forward(self, data):
        return data


class Breakable(Echo):
    def __init__(self):
        if os.path.exists(os.environ["FAIL_IF_EXISTS"]):
            raise RuntimeError("simulated failure")
