"""Bulk work finishes while clients saturate its model, and leaves most of the time to them."""

import json
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest
from kit import Sandbox, Service, wait_until

SCRIPT = """
import time
from mosec import Server, Worker

class Prepare(Worker):
    def forward(self, kind):
        return kind

class Model(Worker):
    clients = 0

    def forward(self, kind):
        time.sleep(0.15 if kind == "job" else 0.03)
        self.clients += kind == "client"
        return self.clients

if __name__ == "__main__":
    server = Server()
    server.append_worker(Model, route="/first", jobs=True)
    server.append_worker(Prepare, route="/later")
    server.append_worker(Model, route="/later", jobs=True)
    server.run()
"""
CLIENTS = 24


@pytest.mark.parametrize(("path", "capacity"), [("/first", 1024), ("/first", CLIENTS - 2), ("/later", 1024)])
def test_long_lines_get_rare_turns_among_endless_clients(tmp_path, path, capacity):
    stop, statuses = threading.Event(), []

    def ask():
        while not stop.wait(0.01):
            statuses.append(service.post(path, b'"client"').status)

    service = Service(tmp_path, SCRIPT, f"--capacity={capacity}")
    with service, Sandbox() as box, ThreadPoolExecutor(CLIENTS) as threads:
        clients = [threads.submit(ask) for _ in range(CLIENTS)]
        try:
            wait_until(lambda: statuses.count(200) >= CLIENTS, "the first answers")
            box.run("mosectl", "batch", service.url + path, "-", "out", input='"job"\n"job"')
        finally:
            stop.set()
        for client in clients:
            client.result()
        first, second = (json.loads(line)["result"] for line in (box.directory / "out").read_text().splitlines())
    # A job takes as long as 5 clients, so about 95 follow it. One batch in twenty would be 19.
    assert abs(second - first) > 30
