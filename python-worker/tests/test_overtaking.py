"""Tests with real processes that short requests overtake long lists, and that their failures spare the lists."""

import contextlib
import json
import math
import re
import signal
import time
from concurrent.futures import ThreadPoolExecutor
from http.client import HTTPConnection
from pathlib import Path

import pytest
from kit import TIMEOUT, Cluster, Load, Service, call, fetch, read_metric, wait_until

SCRIPT = Path(__file__).with_name("lists_service.py")
ROUTES = ["/first", "/later", "/callee"]
ITEMS = 2000


class Lists(contextlib.ExitStack):
    """Sends lists that take 15 s each, unless `finish` is called. Cancels them at the end of the `with` block."""

    def __init__(self, directory, urls, route="/first", groups=2):
        super().__init__()
        self.file, self.connections = directory / "list", []
        self.file.write_bytes(b"")
        for url in urls:
            connection = HTTPConnection(url.removeprefix("http://"), timeout=TIMEOUT)
            self.connections.append(self.enter_context(contextlib.closing(connection)))
            connection.request("POST", route, json.dumps([str(self.file)] * ITEMS))
        self.wait_for_groups(groups)

    def groups(self):
        return self.file.stat().st_size

    def wait_for_groups(self, count):
        goal = self.groups() + count
        wait_until(lambda: self.groups() >= goal, "groups of the lists")

    def finish(self):
        """Returns the number of the call for each item of the first list."""
        self.file.with_name("fast").touch()
        response = self.connections[0].getresponse()
        assert response.status == 200, response.read()
        calls = json.load(response)
        assert len(calls) == ITEMS
        return calls


@pytest.fixture(scope="module")
def service(tmp_path_factory):
    with Service(tmp_path_factory.mktemp("lists"), SCRIPT) as service:
        yield service


def check_overtaking(directory, urls, route):
    # These lists need more batches than a worker has places in its ring.
    with Lists(directory, urls * (72 // len(urls)), route) as lists:
        for url in urls * 3:
            call(url + route, ["query"])
        assert lists.groups() < ITEMS / 4, "the first list is still running"
    # Consecutive numbers show that no cancelled list runs between two queries.
    url = urls[0] + route
    wait_until(lambda: call(url, ["a"])[0] + 1 == call(url, ["b"])[0], "the end of the lists")
    assert lists.groups() < ITEMS / 4


@pytest.mark.parametrize("route", ROUTES)
def test_queries_overtake_many_lists(service, tmp_path, route):
    check_overtaking(tmp_path, [service.url], route)


def test_a_list_progresses_in_a_flood_of_queries(service, tmp_path):
    clients = [lambda: call(service.url + "/first", ["query"] * 4)] * 12
    with Lists(tmp_path, [service.url]) as lists, Load(*clients, pause=0) as load:
        load.wait_for_responses(1)
        calls = lists.finish()
    assert ITEMS / 4 < calls[-1] - calls[0] < 2 * ITEMS / 4


@pytest.mark.parametrize("fault, status", [("raise", 500), ("large", 200), ("crash", 500)])
def test_a_list_survives_the_faults_of_queries(service, tmp_path, fault, status):
    with Lists(tmp_path, [service.url]) as lists:
        assert service.post("/first", json.dumps([fault] * (4 if fault == "crash" else 1)).encode()).status == status
        lists.finish()


def test_times_of_requests_do_not_include_the_turns_of_others(service, tmp_path):
    def busy_seconds():
        return read_metric(service.url, "mosec_agent_worker_seconds_sum")

    before, start = busy_seconds(), time.monotonic()
    with Lists(tmp_path, [service.url]) as lists:
        response = fetch(service.url + "/first", json.dumps(["query"] * 40).encode(), {"mosec-trace": "1"})
        lists.finish()
    assert 9 * 0.03 <= busy_seconds() - before <= time.monotonic() - start
    waits = re.findall(r"queue[^,]*dur=([\d.]+)", response.headers["server-timing"])
    assert sum(map(float, waits)) >= 9 * 30, "nine groups of the list ran between its own ten"


def test_a_query_cannot_end_a_list_with_at_most_once(tmp_path):
    env = {"DELIVERY": "at_most_once", "ONE_STAGE": 1}
    with Service(tmp_path, SCRIPT, env=env) as service, Lists(tmp_path, [service.url]) as lists:
        query = lists.enter_context(contextlib.closing(HTTPConnection("127.0.0.1", service.port, timeout=TIMEOUT)))
        query.request("POST", "/first", b'["crash"]')
        lists.wait_for_groups(10)
        lists.finish()
        assert query.getresponse().status == 500
        assert lists.groups() == ITEMS / 4


def test_a_waiting_list_moves_to_a_worker_that_has_become_idle(tmp_path):
    with Service(tmp_path, SCRIPT, env={"ONE_STAGE": 1, "WORKERS": 2}) as service, contextlib.ExitStack() as stack:
        wait_until(lambda: service.output.count("socket connected") == 2, "both workers")
        for name in "abc":
            (tmp_path / name).mkdir()
        first, second = (stack.enter_context(Lists(tmp_path / name, [service.url])) for name in "ab")
        # Workers take turns, so this list waits behind the first one.
        third = stack.enter_context(Lists(tmp_path / "c", [service.url], groups=0))
        first.wait_for_groups(10)
        second.finish()
        third.finish()
        assert first.groups() < third.groups() == ITEMS / 4


def test_queries_overtake_until_a_lone_worker_is_replaced(tmp_path):
    (tmp_path / "late").mkdir()
    env = {"ONE_STAGE": 1, "MAX_REQUESTS": 2}
    with Service(tmp_path, SCRIPT, env=env) as service, Lists(tmp_path, [service.url]) as first:
        url = service.url + "/first"
        calls = call(url, ["a"]) + call(url, ["b"])
        service.wait_until(lambda: "is replaced after its lists" in service.output, "the limit")
        with Lists(tmp_path / "late", [service.url], groups=0) as late:
            for _ in range(3):
                calls += call(url, ["query"])
            assert calls == sorted(calls) and calls[-1] < first.finish()[-1]
            assert late.finish()[0] == 1, "a later list does not delay the replacement"
            assert first.groups() <= ITEMS / 4 + len(calls) and late.groups() == ITEMS / 4


@pytest.mark.parametrize("nodes, names", [(2, "abcd"), (3, "abc")])
def test_lists_of_one_batch_spread_over_nodes_and_queries_do_not(tmp_path, nodes, names):
    for name in ("source", *names):
        (tmp_path / name).mkdir()
    (tmp_path / "source" / SCRIPT.name).write_text(SCRIPT.read_text())
    # Only full batches start.
    stage = {"name": "lists", "worker": "lists_service:Lists", "replicas": nodes, "max_batch_size": len(names)}
    stages = [stage | {"timeout": "60s", "max_wait": "50s"}]
    with Cluster() as cluster, contextlib.ExitStack() as stack:
        cluster.start(agents=nodes)
        cluster.deploy({"pipeline": "lists", "source": tmp_path / "source", "timeout": "60s", "stages": stages})
        wait_until(lambda: read_metric(cluster.url, "mosec_dispatch_credits") == nodes, "the windows of all nodes")
        lists = [stack.enter_context(Lists(tmp_path / name, [cluster.url], "/inference", groups=0)) for name in names]
        wait_until(lambda: sum(each.groups() > 0 for each in lists) >= nodes, "a list on each node")
        for name in names:
            (tmp_path / name / "fast").touch()
        calls = [each.finish() for each in lists]
        assert [numbers[0] for numbers in calls].count(1) == nodes, "each worker has begun with another list"
        assert max(map(max, calls)) == math.ceil(ITEMS / nodes), "the workers have equal shares"
        threads = stack.enter_context(ThreadPoolExecutor(len(names)))
        list(threads.map(call, [cluster.url + "/inference"] * len(names), [[str(tmp_path / "queries")]] * len(names)))
        assert (tmp_path / "queries").read_text() == ".", "the queries share one call"


def test_a_stop_waits_for_a_list_that_was_set_aside(tmp_path):
    with Service(tmp_path, SCRIPT, env={"ONE_STAGE": 1}) as service, Lists(tmp_path, [service.url]) as lists:
        service.process.send_signal(signal.SIGTERM)
        lists.wait_for_groups(5)
        lists.finish()
        service.result()


@pytest.mark.long
@pytest.mark.parametrize("flags, seconds", [(["--timeout=2000"], 60), ([], 1)], ids=["deadline", "timeout"])
def test_a_list_ends_at_its_time_limit(tmp_path, flags, seconds):
    env = {"ONE_STAGE": 1, "FORWARD_SECONDS": seconds}
    with Service(tmp_path, SCRIPT, *flags, env=env) as service, Lists(tmp_path, [service.url]) as lists:
        url = service.url + "/first"
        assert lists.connections[0].getresponse().status == 408
        wait_until(lambda: call(url, ["a"])[0] + 1 == call(url, ["b"])[0], "the end of the list")
        assert lists.groups() < ITEMS / 4


@pytest.mark.long
@pytest.mark.parametrize("fault, status", [("crash", 500), ("hang", 408)])
def test_a_query_that_ends_the_worker_in_a_group_with_a_list_fails_alone(tmp_path, fault, status):
    with Service(tmp_path, SCRIPT, env={"ONE_STAGE": 1, "FORWARD_SECONDS": 3}) as service:
        call(service.url + "/first", ["warm-up"])
        with Lists(tmp_path, [service.url]) as lists:
            query = HTTPConnection("127.0.0.1", service.port, timeout=TIMEOUT)
            lists.callback(query.close)
            query.request("POST", "/first", json.dumps([fault]))
            wait_until(lambda: service.output.count("socket connected") > 1, "a new worker")
            lists.finish()
            assert query.getresponse().status == status


@pytest.mark.long
def test_queries_overtake_lists_from_two_gateways_and_from_other_nodes(tmp_path):
    def stage(name, node, **settings):
        worker = {"worker": f"lists_service:{name.title()}", "node_selector": {"node": f"agent-{node}"}}
        return {"name": name, "timeout": "60s"} | worker | settings

    (source := tmp_path / "source").mkdir()
    (source / SCRIPT.name).write_text(SCRIPT.read_text())
    caller = stage("caller", 2, calls={"lists": "lists"}, max_concurrency=128)
    routes = zip(ROUTES, [["lists"], ["pass", "lists"], ["caller"]], strict=True)
    with Cluster() as cluster:
        cluster.start(agents=2, gateways=2)
        cluster.deploy(
            {
                "pipeline": "lists",
                "source": str(source),
                "timeout": "60s",
                "stages": [stage("lists", 1, max_batch_size=4), stage("pass", 2), caller],
                "routes": [{"path": path, "stages": stages} for path, stages in routes],
            }
        )
        for route in ROUTES:
            check_overtaking(tmp_path, list(cluster.urls), route)
