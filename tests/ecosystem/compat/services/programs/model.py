"""A worker that reports the state of its interpreter."""

import multiprocessing
import os
import sys

from mosec import Server, Worker

SETTINGS = {"threshold": 0.5}


class State(Worker):
    def forward(self, data):
        return {
            "threshold": SETTINGS["threshold"],
            "optimize": sys.flags.optimize,
            "warnings": sys.warnoptions,
            "options": sys._xoptions,
            "program": os.path.basename(sys.argv[0]),
            "arguments": [os.fsencode(argument).hex() for argument in sys.argv[5:]],
            "directory": os.path.basename(os.getcwd()),
            "is child": multiprocessing.parent_process() is not None,
            "parent is alive": multiprocessing.parent_process().is_alive(),
            "input": sys.stdin.read(),
        }


def main():
    server = Server()
    server.append_worker(State)
    server.run()
