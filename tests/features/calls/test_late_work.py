"""Replicas stop spending their time on requests that would be late."""

import contextlib
import time
from concurrent.futures import ThreadPoolExecutor
from urllib.request import ProxyHandler, build_opener

import pytest
from kit import Load, Service, call, fetch, wait_until

SCRIPT = """
import asyncio, time
from mosec import Server, Worker

class Slow(Worker):
    count = 0

    def forward(self, item):
        time.sleep(1)
        self.count += 1
        return self.count

class OwnQueue(Worker):
    def __init__(self, **handles):
        self.lock = asyncio.Lock()

    async def forward(self, item):
        async with self.lock:
            await asyncio.sleep(0.1)
        return item

class Caller(OwnQueue):
    pass

if __name__ == "__main__":
    server = Server()
    slow = server.append_worker(Slow, route="/slow")
    server.append_route("/short", [slow], timeout="1800ms")
    server.append_worker(OwnQueue, max_concurrency=256, route="/plain")
    server.append_worker(Caller, max_concurrency=256, calls={"slow": slow}, route="/caller")
    server.run()
"""
LIMITED = "requests time out inside a replica"


def test_after_a_late_batch_a_request_without_enough_time_expires_without_running(tmp_path):
    with Service(tmp_path, SCRIPT, "--timeout=1m") as service, ThreadPoolExecutor(2) as clients:

        def runs_of_two_requests():
            """The time is enough for one."""
            before, start = call(f"{service.url}/slow", 1), time.monotonic()
            statuses = sorted(clients.map(lambda _: fetch(f"{service.url}/short", b"1").status, range(2)))
            assert statuses[1] != 408 or time.monotonic() - start > 1.7
            return statuses == [200, 408] and call(f"{service.url}/slow", 1) - before - 1

        wait_until(lambda: runs_of_two_requests() == 1, "a skipped request")


@pytest.mark.long
def test_a_replica_with_its_own_queue_gets_fewer_requests_unless_it_is_a_caller(tmp_path):
    def give_up_soon(url):
        with contextlib.suppress(OSError):
            build_opener(ProxyHandler({})).open(url, b"1", timeout=2).close()

    with Service(tmp_path, SCRIPT, "--timeout=1m") as service, ThreadPoolExecutor(100) as clients:
        urls = [f"{service.url}/{path}" for path in ("plain", "caller")]
        with Load(lambda: [clients.submit(give_up_soon, url) for url in urls], pause=0.06) as load:
            load.wait_until(lambda: LIMITED in service.output, "a lower concurrency")
            load.wait_for_responses(50)
        assert not [line for line in service.output.splitlines() if LIMITED in line and "Caller" in line]
