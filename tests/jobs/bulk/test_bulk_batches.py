"""The lines of a file fill the batches of a worker, but do not share their errors."""

import json

import pytest
from kit import Sandbox, Service

SCRIPT = """
from mosec import Server, Worker

class Plain(Worker):
    def forward(self, batch):
        return [[data["text"], len(batch)] for data in batch]

class Grouped(Plain):
    max_batch_cost = 1e9

if __name__ == "__main__":
    server = Server()
    for worker in (Plain, Grouped):
        server.append_worker(worker, route=f"/{worker.__name__}", max_batch_size=64, max_wait="1s", jobs=True)
    server.run()
"""


@pytest.fixture(scope="module")
def url(tmp_path_factory):
    directory = tmp_path_factory.mktemp("batches")
    with Service(directory, SCRIPT, f"--job-store={directory}/jobs.db") as service:
        yield service.url


def run(url, bodies, status):
    with Sandbox() as box:
        box.run("mosectl", "batch", url, "-", "out", input="\n".join(map(json.dumps, bodies)), status=status)
        return [json.loads(line) for line in (box.directory / "out").read_text().splitlines()]


def test_even_the_first_batch_is_full(url):
    assert run(f"{url}/Plain", [{"text": "a"}] * 128, 0)[0]["result"] == ["a", 64]


@pytest.mark.parametrize("route", ["Plain", "Grouped"])
def test_an_exception_fails_only_the_lines_that_cause_it(url, route):
    texts = [None if number in (0, 20, 21, 127) else str(number) for number in range(128)]
    lines = run(f"{url}/{route}", [{"text": text} if text else {} for text in texts], 5)
    assert [line.get("result", [None])[0] for line in lines] == texts
