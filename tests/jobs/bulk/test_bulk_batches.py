"""The lines of a file fill the batches of a worker, but do not share their errors."""

import json
from concurrent.futures import ThreadPoolExecutor

import pytest
from kit import Cluster, Sandbox, Service, fetch

SCRIPT = """
import time
from mosec import Server, Worker

class Plain(Worker):
    def forward(self, batch):
        return [[data["text"], len(batch)] for data in batch]

class Grouped(Plain):
    max_batch_cost = 1e9

class Fixed(Plain):
    def forward(self, batch):
        time.sleep(0.15)
        return super().forward(batch)

if __name__ == "__main__":
    server = Server()
    for worker in (Plain, Grouped):
        server.append_worker(worker, route=f"/{worker.__name__}", max_batch_size=64, max_wait="1s", jobs=True)
    server.append_worker(Fixed, route="/Fixed", max_batch_size=8, jobs=True)
    server.run()
"""


@pytest.fixture(scope="module")
def url(tmp_path_factory):
    directory = tmp_path_factory.mktemp("batches")
    with Service(directory, SCRIPT, f"--job-store={directory}/jobs.db") as service:
        yield service.url


@pytest.fixture
def cluster_url():
    """The first of two gateways. Their node offers to fill their batches together."""
    with Cluster() as cluster:
        cluster.start_member()
        cluster.start_agent()
        cluster.start_gateway(1, "--job-store=jobs.db")
        cluster.start_gateway(2, "--job-store=jobs.db", "--run-jobs=false")
        cluster.wait_until_ready()
        (cluster.directory / "service").mkdir()
        (cluster.directory / "service/server.py").write_text(SCRIPT)
        cluster.mosectl("deploy", "service/server.py")
        yield cluster.urls[0]


def run(url, bodies, status):
    with Sandbox() as box:
        box.run("mosectl", "batch", url, "-", "out", input="\n".join(map(json.dumps, bodies)), status=status)
        return [json.loads(line) for line in (box.directory / "out").read_text().splitlines()]


def test_even_the_first_batch_is_full(url):
    assert run(f"{url}/Plain", [{"text": "a"}] * 128, 0)[0]["result"] == ["a", 64]


@pytest.mark.parametrize("server", ["url", "cluster_url"])
def test_lines_fill_the_batches_of_a_busy_client_if_each_batch_takes_the_same_time(request, server):
    url, sizes = request.getfixturevalue(server), []
    with ThreadPoolExecutor() as threads:
        bulk = threads.submit(run, f"{url}/Fixed", [{"text": "a"}] * 400, 0)
        while not bulk.done():
            sizes.append(json.loads(fetch(f"{url}/Fixed", b'{"text": "b"}').body)[1])
    assert len(bulk.result()) == 400
    # On a busy machine, the lines miss many batches. Without filling, the client shares none.
    assert sum(size > 1 for size in sizes) >= 3, sizes


@pytest.mark.parametrize("route", ["Plain", "Grouped"])
def test_an_exception_fails_only_the_lines_that_cause_it(url, route):
    texts = [None if number in (0, 20, 21, 127) else str(number) for number in range(128)]
    lines = run(f"{url}/{route}", [{"text": text} if text else {} for text in texts], 5)
    assert [line.get("result", [None])[0] for line in lines] == texts
