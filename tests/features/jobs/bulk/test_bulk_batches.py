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

class Linear(Plain):
    def forward(self, batch):
        time.sleep(0.04 * len(batch))
        return super().forward(batch)

if __name__ == "__main__":
    server = Server()
    for worker in (Plain, Grouped):
        server.append_worker(worker, route=f"/{worker.__name__}", max_batch_size=64, max_wait="1s", jobs=True)
    for worker in (Fixed, Linear):
        server.append_worker(worker, route=f"/{worker.__name__}", max_batch_size=8, jobs=True)
    server.run()
"""


@pytest.fixture(scope="module")
def url(tmp_path_factory):
    directory = tmp_path_factory.mktemp("batches")
    with Service(directory, SCRIPT, f"--job-store={directory}/jobs.db") as service:
        yield service.url


@pytest.fixture(scope="module")
def gateways():
    """The URLs of a gateway that runs jobs, and of one that runs none."""
    with Cluster() as cluster:
        cluster.start_member()
        cluster.start_agent()
        cluster.start_gateway(1, "--job-store=jobs.db")
        cluster.start_gateway(2, "--job-store=jobs.db", "--run-jobs=false")
        cluster.wait_until_ready()
        (cluster.directory / "service").mkdir()
        (cluster.directory / "service/server.py").write_text(SCRIPT)
        cluster.mosectl("deploy", "service/server.py")
        yield cluster.urls


def run(url, bodies, status):
    with Sandbox() as box:
        box.run("mosectl", "batch", url, "-", "out", input="\n".join(map(json.dumps, bodies)), status=status)
        return [json.loads(line) for line in (box.directory / "out").read_text().splitlines()]


def test_even_the_first_batch_is_full(url):
    assert run(f"{url}/Plain", [{"text": "a"}] * 128, 0)[0]["result"] == ["a", 64]


def sizes_beside_lines(url, lines):
    """Returns the sizes of the batches of a client without pauses while the lines run."""
    sizes = []
    with ThreadPoolExecutor() as threads:
        bulk = threads.submit(run, url, [{"text": "a"}] * lines, 0)
        while not bulk.done():
            sizes.append(json.loads(fetch(url, b'{"text": "b"}').body)[1])
    assert len(bulk.result()) == lines
    return sizes


@pytest.mark.parametrize("gateway", [None, 0, 1])
@pytest.mark.long
def test_lines_fill_the_batches_of_a_busy_client_if_each_batch_takes_the_same_time(request, gateway):
    url = request.getfixturevalue("url") if gateway is None else request.getfixturevalue("gateways")[gateway]
    sizes = sizes_beside_lines(f"{url}/Fixed", 240)
    # On a busy machine, the lines miss many batches. Without filling, the client shares none.
    assert sizes.count(8) >= 3, sizes


def test_lines_leave_a_client_its_own_batches_if_their_time_grows_with_their_size(url):
    sizes = sizes_beside_lines(f"{url}/Linear", 160)
    # The client shares a batch by chance if it arrives together with lines at an idle worker.
    assert sum(size > 1 for size in sizes) <= 6, sizes


@pytest.mark.parametrize("route", ["Plain", "Grouped"])
def test_an_exception_fails_only_the_lines_that_cause_it(url, route):
    texts = [None if number in (0, 20, 21, 127) else str(number) for number in range(128)]
    lines = run(f"{url}/{route}", [{"text": text} if text else {} for text in texts], 5)
    assert [line.get("result", [None])[0] for line in lines] == texts
