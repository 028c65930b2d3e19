"""Tests the metrics, failure logs and resources of engines, generators and steps."""

import json
import os
import re
import resource
import signal
import sys
import tempfile
from collections.abc import Iterator
from contextlib import closing
from http.client import HTTPConnection, IncompleteRead
from pathlib import Path

import pytest
from kit import TIMEOUT, Service, wait_until
from kit.process import IS_PORTABLE

pytestmark = pytest.mark.slow

ENGINE = f"{sys.executable} {Path(__file__).with_name('metrics_engine.py')} {{socket}}"
MODEL_BYTES = 100 << 20
OPEN_FILES = 256

SCRIPT = f"""
import resource
from mosec import Server, StepWorker, Worker

ENGINE = {ENGINE!r}

class Events(Worker):
    async def forward(self, data):
        yield "a"
        yield "b"
        raise RuntimeError

class Lines(StepWorker):
    resp_mime_type = "application/x-ndjson"

    def start(self, data):
        return iter(["a", "b", RuntimeError()])

    def step(self, states):
        return [next(state) for state in states]

if __name__ == "__main__":
    resource.setrlimit(resource.RLIMIT_NOFILE, ({OPEN_FILES}, resource.getrlimit(resource.RLIMIT_NOFILE)[1]))
    server = Server()
    server.append_worker(Events, route="/events")
"""


def start(directory: Path, *calls: str, **env: str) -> Service:
    script = SCRIPT + "".join(f"    server.{call}\n" for call in (*calls, "run()"))
    return Service(directory, script, env=env)


@pytest.fixture(scope="module")
def service(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Service]:
    env = [{"METRICS": kind} for kind in ("valid", "mounted", "large", "silent")]
    env[0]["MODEL_BYTES"] = str(MODEL_BYTES)
    calls = ("append_worker(Lines, route='/lines')", f"append_engine(ENGINE, num=4, max_concurrency=5, env={env})")
    with start(tmp_path_factory.mktemp("monitoring"), *calls) as running:
        running.wait_for_log("worker is ready", 6)
        yield running
        assert running.stop() == 0, running.output


def values(service: Service, name: str, labels: str = "") -> list[float]:
    """Returns the values of the time series whose labels contain the pattern `labels`."""
    page = service.get("/metrics")[2].decode()
    return [float(value) for value in re.findall(rf"^{name}\b.*{labels}.* (\S+)$", page, re.MULTILINE)]


@pytest.mark.parametrize("route", ["/events", "/lines"])
def test_error_inside_a_stream_is_counted_and_logged(service: Service, route: str) -> None:
    status, headers, body = service.post(route, b"{}")
    assert status == 200 and b'"error"' in body
    assert values(service, "mosec_gateway_requests_total", f'code="(?:200|500)".*{route}') == [0, 1]
    assert values(service, "mosec_gateway_stream_parts_total", route) == [2]
    logged = [fields for fields in service.log_fields("response was interrupted") if fields["path"] == route]
    assert [fields["request_id"] for fields in logged] == [headers["x-request-id"]]


def test_page_includes_the_valid_metrics_of_engines(service: Service) -> None:
    def has_warned(replica: str, error: str) -> bool:
        warnings = service.log_fields("cannot read the metrics of an engine")
        return any(fields["replica"] == replica and error in fields["error"] for fields in warnings)

    wait_until(lambda: has_warned("3", "/metrics") and has_warned("4", "took more than"), "the agent has warned")
    labels = 'pipeline="local",replica="[12]",revision="1",stage="python'
    wait_until(lambda: values(service, "test:running", labels) == [3, 3], "the metrics are included")
    page = service.get("/metrics")[2].decode()
    assert page.count("# TYPE test:running ") == page.count("\nprocess_open_fds") == 1
    assert not re.search('not a metric|replica="[34]"', page) and page.endswith("# EOF\n")


def test_utilization_can_be_calculated_from_batches_and_credits(service: Service) -> None:
    names = ("mosec_agent_in_flight_batches", "mosec_agent_credits", "mosec_agent_worker_seconds_sum")
    service.get("/v1/echo")
    with closing(HTTPConnection("127.0.0.1", service.port, timeout=TIMEOUT)) as connection:
        connection.request("GET", "/v1/hold/utilization")
        wait_until(lambda: [values(service, name, 'stage="python') for name in names] == [[1], [20], []], "1 of 20")


def test_memory_of_a_replica_includes_its_engine(service: Service) -> None:
    name, labels = "mosec_agent_worker_memory_bytes", 'stage="python.*worker="1"'
    wait_until(lambda: sum(values(service, name, labels)) > MODEL_BYTES, "the model is measured")


def test_limit_of_open_files_is_raised(service: Service) -> None:
    for pid in (service.process.pid, json.loads(service.get("/v1/echo")[2])["pid"]):
        soft, hard = resource.prlimit(pid, resource.RLIMIT_NOFILE)
        assert soft == min(hard, 10_240 if IS_PORTABLE else 1 << 20) > OPEN_FILES


def test_broken_response_is_logged(tmp_path: Path) -> None:
    with start(tmp_path, "append_engine(ENGINE)", METRICS="valid") as service:
        with pytest.raises(IncompleteRead):
            service.post("/v1/die/later", bytes(tmp_path / "died"))
        (fields,) = service.wait_for_log("response was interrupted", 1)
        assert (fields["path"], fields["code"]) == ("/v1", "replica_lost")


def test_killed_processes_leave_no_socket_directories(tmp_path: Path) -> None:
    with (
        tempfile.TemporaryDirectory(dir="/tmp") as parent,  # `tmp_path` may be too long for sockets
        start(tmp_path, "append_engine(ENGINE)", METRICS="valid", TMPDIR=parent) as service,
    ):
        first = set(os.listdir(parent))
        for fields in service.wait_for_log("worker is ready", 2):
            os.kill(int(fields["pid"]), signal.SIGKILL)
        service.wait_for_log("worker is ready", 4)
        wait_until(lambda: first.isdisjoint(os.listdir(parent)), "the agent has deleted the old files")
        second = set(os.listdir(parent))
        # The portable code also has a file for the socket that receives the metrics of the worker.
        assert len(first) == len(second) == 2 + IS_PORTABLE
        service.process.kill()
        wait_until(lambda: not os.listdir(parent), "the workers have deleted their directories")
