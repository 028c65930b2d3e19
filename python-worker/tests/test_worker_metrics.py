"""Tests that the metrics of `prometheus_client` in workers are part of `/metrics`."""

import json
import os
import signal
from collections.abc import Iterator
from pathlib import Path

import pytest
from kit import Service, fetch, free_port, wait_until
from prometheus_client.parser import text_string_to_metric_families

SCRIPT = Path(__file__).with_name("metrics_service.py")
MULTIPROCESS_SCRIPT = """
import os
from prometheus_client import REGISTRY, CollectorRegistry, Counter, multiprocess, start_http_server
from mosec import Server, Worker

calls = Counter("calls", "Calls.")
REGISTRY._auto_describe = False  # otherwise, the result depends on the files that other processes have written
multiprocess.MultiProcessCollector(REGISTRY)

class Count(Worker):
    def __init__(self):
        calls.inc(self.worker_id)
        if self.worker_id == 1:
            registry = CollectorRegistry()
            multiprocess.MultiProcessCollector(registry)
            start_http_server(int(os.environ["OWN_PORT"]), "127.0.0.1", registry)

    def forward(self, data):
        return data

if __name__ == "__main__":
    server = Server()
    server.append_worker(Count, num=2)
    server.run()
"""


@pytest.fixture(scope="module")
def service(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Service]:
    with Service(tmp_path_factory.mktemp("metrics"), SCRIPT, "--namespace", "own") as running:
        yield running
        assert running.stop() == 0, running.output


def read(service: Service, name: str, **labels: str) -> list[float]:
    """Returns the values of the time series that have these labels."""
    families = text_string_to_metric_families(service.get("/metrics")[2].decode())
    samples = [sample for family in families for sample in family.samples if sample.name == name]
    return sorted(sample.value for sample in samples if labels.items() <= sample.labels.items())


def count(service: Service, word: str) -> int:
    """Returns the id of the worker process when the page includes the request."""
    status, _, body = service.post("/count", json.dumps(word).encode())
    assert status == 200
    wait_until(lambda: read(service, "last") == [len(word)], "the page includes the request")
    return int(body)


def test_all_types_appear_with_the_labels_of_their_replica(service: Service) -> None:
    count(service, "abc")
    labels = {"pipeline": "local", "revision": "1", "stage": "Count_1", "replica": "1"}
    assert read(service, "words_total", word="abc", exported_stage="own", **labels) == [1]
    assert read(service, "model_info", **labels) == read(service, "state", state="on") == [1]
    assert (
        read(service, "lengths_bucket", le="+Inf")
        == read(service, "sizes_count", stage="Count_1")
        == read(service, "calls_total")
    )
    page = service.get("/metrics")[2].decode()
    assert "# TYPE words_total counter\n" in page and "_created" not in page and "python_gc" not in page


def test_any_text_can_be_the_value_of_a_label(service: Service) -> None:
    count(service, '"} 1\n# EOF\n\\ é\0\ud800')
    assert read(service, "words_total", word='"} 1\n# EOF\n\\ é\\x00\\ud800') == [1]


def test_counters_continue_after_a_restart_and_gauges_do_not(service: Service) -> None:
    count(service, "before")
    (calls,) = read(service, "calls_total")
    assert service.post("/count", b'"crash"')[0] == 500
    wait_until(lambda: read(service, "last") == [0], "the next process has sent its metrics")
    count(service, "next")
    assert read(service, "calls_total") == read(service, "lengths_count") == [calls + 1]
    assert read(service, "words_total", word="before") == [1]
    assert service.post("/count", b'"exit"')[0] == 500
    wait_until(lambda: read(service, "calls_total") == [calls + 101], "the last counts of a process are included")
    wait_until(lambda: service.post("/count", b'"up"')[0] == 200, "the next process is ready")


def test_conflicts_and_defects_affect_no_other_metric(service: Service) -> None:
    count(service, "other")
    pid = int(service.post("/conflict", b'{"stream": false}')[2].strip(b"[]"))
    wait_until(lambda: read(service, "external_total") == [7], "the page includes the metrics")
    for name in (
        "lengths",
        "sizes_count",
        "worker_up",
        "worker_process_open_fds",
        "worker_own_remaining_task",
        "gr__e_mb",
    ):
        assert read(service, name, stage="Conflict_2") == [5], name
    assert read(service, "lengths_count", stage="Count_1") and not read(service, "many_total")
    lines = service.get("/metrics")[2].decode().splitlines()
    names = [line.split()[2] for line in lines if line.startswith("# TYPE ")]
    assert len(names) == len(set(names))
    for warning in ("collector 'broken': ZeroDivisionError", "metric 'many': ", "metric 'long': "):
        assert service.output.count(f"cannot export the {warning}") == 1
    os.kill(pid, signal.SIGKILL)
    wait_until(lambda: not read(service, "external_total"), "the total of another system is not kept")


def test_worker_without_the_library_has_no_thread_for_it(service: Service) -> None:
    assert json.loads(service.post("/plain", b"1")[2]) == ["MainThread"]


def test_multiprocess_mode_and_own_server_keep_working(tmp_path: Path) -> None:
    port = free_port()
    env = {"PROMETHEUS_MULTIPROC_DIR": str(tmp_path), "OWN_PORT": str(port)}
    with Service(tmp_path, MULTIPROCESS_SCRIPT, env=env) as service:
        service.wait_for_log("worker is ready", 2)
        wait_until(lambda: read(service, "calls_total") == [1, 2], "each replica has only its own count")
        assert b"\ncalls_total 3.0\n" in fetch(f"127.0.0.1:{port}/metrics")[2]
