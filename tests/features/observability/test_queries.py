"""Tests how queries.py judges plausible, implausible and missing results."""

import json
from collections.abc import Iterator
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from threading import Thread
from urllib.parse import parse_qs, urlsplit

import pytest
import queries


class FakePrometheus(BaseHTTPRequestHandler):
    """A server that gives the same response to every query."""

    # `None` for a response without data.
    value: str | None
    status: int
    # Queries that the server has received.
    received: set[str]

    def do_GET(self) -> None:
        url = urlsplit(self.path)
        if "/label/" in url.path:
            return self._respond(200, ["a-1", "b.2"])
        [expr] = parse_qs(url.query)["query"]
        self.received.add(expr)
        series = [] if self.value is None else [{"metric": {"pipeline": "a-1"}, "value": [1.0, self.value]}]
        self._respond(self.status, {"resultType": "vector", "result": series})

    def _respond(self, status: int, data: object) -> None:
        self.send_response(status)
        self.end_headers()
        self.wfile.write(json.dumps({"data": data}).encode())

    def log_message(self, *_: object) -> None:
        pass


@pytest.fixture
def prometheus() -> Iterator[tuple[str, type[FakePrometheus]]]:
    server_class = type("Server", (FakePrometheus,), {"value": "0.5", "status": 200, "received": set()})
    server = ThreadingHTTPServer(("127.0.0.1", 0), server_class)
    thread = Thread(target=server.serve_forever, args=[0.01])
    thread.start()
    yield f"http://127.0.0.1:{server.server_port}", server_class
    server.shutdown()
    thread.join()
    server.server_close()


def verdicts(rows: list[queries.Row]) -> set[str]:
    return {row.verdict for row in rows}


def test_plausible_results_are_accepted(prometheus) -> None:
    url, server_class = prometheus
    rows = queries.run_queries(url)
    assert verdicts(rows) == {"ok", "ok: firing"}
    assert len(rows) > 150
    # Each dashboard variable, such as `$pipeline`, is replaced by a pattern that matches only its values.
    assert any('pipeline=~"(a\\\\-1|b\\\\.2)"' in expr for expr in server_class.received)


@pytest.mark.parametrize(
    ("value", "unit", "verdict"),
    [
        ("NaN", "s", "not a number: is the cluster idle?"),
        ("+Inf", "s", "infinite"),
        ("1.2", "percentunit", "implausible: 1.2"),
        ("-1", "bytes", "implausible: -1"),
        ("90000", "reqps", "ok"),
    ],
)
def test_plausible_range_depends_on_the_unit(prometheus, value: str, unit: str, verdict: str) -> None:
    url, server_class = prometheus
    server_class.value = value
    assert verdicts([row for row in queries.run_queries(url) if row.unit == unit]) == {verdict}


def test_missing_data_is_a_problem_unless_there_is_a_reason(prometheus) -> None:
    url, server_class = prometheus
    server_class.value = None
    rows = queries.run_queries(url)
    gpu_verdicts = {(row.panel == "MosecGpuLost", row.verdict) for row in rows if "gpu" in row.query}
    assert gpu_verdicts == {(False, "ok: no GPU"), (True, "ok: not firing")}
    assert {row.verdict for row in rows if row.panel == "Requests"} == {"no data"}
    # An alert may have no result, but the metrics that it reads must have data.
    [lease_lost] = [row for row in rows if row.panel == "MosecLeaseLost"]
    assert lease_lost.verdict == "no data for ['mosec_agent_lease_held']"


def test_rejected_query_is_a_problem(prometheus) -> None:
    url, server_class = prometheus
    server_class.status = 422
    rows = [row for row in queries.run_queries(url) if not row.is_ok]
    assert len(rows) > 150
    assert "422" in queries.format_table(rows)
