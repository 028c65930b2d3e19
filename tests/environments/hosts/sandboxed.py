"""Serves with a script or a cluster, and replaces a killed worker. test_sandboxes.py runs this inside each sandbox."""

import os
import signal
import sys

from kit import Cluster, call
from kit.addresses import free_address
from kit.process import is_running

SERVICE = """
import os, subprocess
from mosec import Server, Worker

class Echo(Worker):
    def forward(self, data):
        if data == "detach":
            return os.getpid(), subprocess.Popen(["sleep", "300"], start_new_session=True).pid
        return data

if __name__ == "__main__":
    server = Server(timeout="60s")
    server.append_worker(Echo, preload=PRELOAD)
    server.run()
"""


def check(mode):
    with Cluster(inherit=False) as box:
        script = box.directory / "project/server.py"
        script.parent.mkdir()
        script.write_text(SERVICE.replace("PRELOAD", str(mode == "preload")))
        if mode == "cluster":
            box.start()
            box.deploy(script)
            agent, url = "agent-1", f"{box.url}/inference"
        else:
            host, port = free_address().split(":")
            agent, url = "server", f"{host}:{port}/inference"
            box.spawn(agent, sys.executable, script, f"--address={host}", f"--port={port}")

        def serve_and_detach():
            box.wait_until(lambda: call(url, 1), "a worker", ignore=(OSError, AssertionError))
            for size in (100, 100_000, 5 << 20):
                assert call(url, "x" * size) == "x" * size
            worker, child = call(url, "detach")
            assert is_running(child)
            return worker, child

        worker, child = serve_and_detach()
        os.kill(worker, signal.SIGKILL)
        box.wait_until(lambda: not is_running(child), "that the agent ends the child")
        _, child = serve_and_detach()
        box.kill(agent)
        box.wait_until(lambda: not is_running(child), "that the worker ends its child")


if __name__ == "__main__":
    check(sys.argv[1])
    print("served")
