"""The sockets of workers cope with the short queues of macOS, and leave no files."""

import os
import signal
import tempfile
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from kit import Service, wait_until

SCRIPT = """
import os
from mosec import Server, Worker

class Process(Worker):
    async def forward(self, data):
        return os.getpid()

if __name__ == "__main__":
    server = Server(timeout="60s")
    server.append_worker(Process, max_concurrency=200)
    server.run()
"""


def test_a_worker_with_a_full_queue_of_connections_is_not_replaced(tmp_path):
    with Service(tmp_path, SCRIPT) as service, ThreadPoolExecutor(200) as clients:
        pid = service.post("/inference", b"1")[2]
        os.kill(int(pid), signal.SIGSTOP)
        try:
            responses = [clients.submit(service.post, "/inference", b"1") for _ in range(200)]
            wait_until(lambda: b"remaining_task 200\n" in service.get("/metrics")[2], "all requests wait")
        finally:
            os.kill(int(pid), signal.SIGCONT)
        assert {response.result()[2] for response in responses} == {pid}


def test_a_killed_server_leaves_no_files(tmp_path):
    with (
        tempfile.TemporaryDirectory(dir="/tmp") as directory,
        Service(tmp_path, SCRIPT, env={"TMPDIR": directory}) as service,
    ):
        [metrics] = Path(directory).glob("mosec-metrics-*")
        assert metrics.stat().st_mode & 0o777 == 0o600
        service.process.kill()
        wait_until(lambda: not os.listdir(directory), "the worker has deleted its sockets")
