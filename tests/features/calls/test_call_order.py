"""The order in which a model gets the requests of clients, keys, callers and jobs."""

import json
from concurrent.futures import ThreadPoolExecutor
from http.client import HTTPConnection
from pathlib import Path

import pytest
from kit import Cluster, fetch, read_metric, wait_until

BACKLOG = 30
# The node has room for a few requests of each sender, whose order is settled.
AT_NODE = 6
JOB = {"prefer": "respond-async", "traceparent": f"00-{'1' * 32}-{'2' * 16}-00"}


class Client:
    def __init__(self, cluster):
        self.cluster = cluster
        self.keys = {name: cluster.mosectl("key", "create", f"--name={name}") for name in "ab"}

    def send(self, path, item, key="a", headers=None):
        headers = {"authorization": f"Bearer {self.keys[key]}", **(headers or {})}
        response = fetch(self.cluster.url + path, json.dumps(item).encode(), headers=headers)
        assert response.status in (200, 202), response
        return json.loads(response.body)

    def wait_for_queued(self, count):
        agent = self.cluster.admin_addresses["agent-1"]
        queues = [(self.cluster.url, "dispatch"), (agent, "dispatch"), (agent, "agent")]
        wait_until(
            lambda: sum(read_metric(url, f"mosec_{kind}_queue_requests", False) for url, kind in queues) == count,
            f"{count} queued requests",
        )


@pytest.fixture(scope="module")
def client():
    with Cluster() as cluster:
        cluster.start_member()
        cluster.start_agent()
        cluster.start_gateway(1, f"--job-store={cluster.directory}/jobs.db")
        cluster.wait_until_ready()
        client = Client(cluster)
        cluster.deploy(Path(__file__).parent / "service/order.py", "--keys=required", "--", "--timeout=2m")
        yield client


@pytest.mark.parametrize(
    ("backlog", "path"),
    [
        pytest.param([("/inner", {"calls": BACKLOG})], "/model", id="client-beside-gather"),
        pytest.param([("/outer", {"calls": BACKLOG})], "/outer", id="call-beside-gather"),
        pytest.param([("/outer", {}, "b")] * BACKLOG, "/outer", id="key-beside-key"),
        pytest.param([("/outer", {}, "a", JOB)] * BACKLOG, "/outer", id="client-beside-jobs"),
    ],
)
def test_a_query_overtakes_a_backlog_of_calls(client, tmp_path, backlog, path):
    gate = tmp_path / "gate"
    client.wait_for_queued(0)
    with ThreadPoolExecutor(BACKLOG + 2) as threads:
        first = threads.submit(client.send, "/model", {"gate": str(gate)})
        wait_until(gate.exists, "the start of the first request")
        others = [threads.submit(client.send, *request) for request in backlog]
        client.wait_for_queued(BACKLOG)
        query = threads.submit(client.send, path, {})
        client.wait_for_queued(BACKLOG + 1)
        gate.unlink()
        assert query.result() - first.result() <= AT_NODE
        assert all(other.result() for other in others)


def test_new_requests_go_first_while_clients_keep_giving_up(client, tmp_path):
    gates, connections = [tmp_path / str(number) for number in range(100)], []

    def add_request():
        body = json.dumps({"gate": str(gates[len(connections)])})
        connections.append(HTTPConnection(client.cluster.url.removeprefix("http://")))
        connections[-1].request("POST", "/model", body, {"authorization": f"Bearer {client.keys['a']}"})

    def running():
        return wait_until(lambda: [number for number, gate in enumerate(gates) if gate.exists()], "a start")[0]

    client.wait_for_queued(0)
    add_request()
    order = [running()]
    for count in range(1, 11):
        add_request()
        client.wait_for_queued(count)
    # Each client leaves while its request runs, and another one arrives.
    # The node may change its order before the gateway does, but has no new request until then.
    while order[-1] < len(connections) - AT_NODE:
        assert len(connections) < len(gates), f"old requests still go first: {order}"
        connections[order[-1]].close()
        add_request()
        client.wait_for_queued(11)
        gates[order[-1]].unlink()
        order.append(running())
    for connection in connections:
        connection.close()
    client.wait_for_queued(0)
    gates[order[-1]].unlink()
    assert order[:3] == [0, 1, 2]
