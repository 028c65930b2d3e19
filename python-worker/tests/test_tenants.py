"""Tests batch keys and `ctx.key_name` with real processes."""

import json
import re
import shutil
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import openai
import pytest
from kit import TIMEOUT, Cluster, Service, fetch, wait_until
from tenants_service import Tenants
from websockets.sync.client import connect

from mosec import Server
from mosec.testing import TestClient

pytestmark = pytest.mark.slow
SCRIPT = Path(__file__).with_name("tenants_service.py")
KEYS = {"ann": "the-key-of-ann-for-tests", "bob": "the-key-of-bob-for-tests"}
STATUSES = {"a": 200, "unknown": 404, "b": 200, "damaged": 500}


class Client:
    def __init__(self, url, keys):
        self.url, self.keys = url, keys

    def headers(self, user="ann"):
        """Each request also claims the name of another key."""
        return {"authorization": f"Bearer {self.keys[user]}", "mosec-key-name": "admin"}

    def post(self, path, item, user="ann", **headers):
        return fetch(self.url + path, json.dumps(item).encode(), self.headers(user) | headers)

    def get(self, path):
        return fetch(self.url + path, None, self.headers())


@pytest.fixture(scope="module", params=[pytest.param("standalone", marks=pytest.mark.long), "cluster"])
def client(request, tmp_path_factory):
    directory = tmp_path_factory.mktemp("tenants")
    env = {"MOSEC_KEYS": ",".join(f"{key} name={name}" for name, key in KEYS.items())}
    if request.param == "standalone":
        with Service(directory, SCRIPT, "--timeout=60s", env=env) as service:
            yield Client(service.url, KEYS)
        return
    with Cluster() as cluster:
        cluster.up("--agents=2", "--data-dir=data")
        keys = {name: cluster.mosectl("key", "create", "--name", name) for name in KEYS}
        cluster.mosectl("deploy", shutil.copy(SCRIPT, directory), "--name=tenants", "--", "--timeout=60s", env=env)
        yield Client(cluster.url, keys)


def together(function, items):
    with ThreadPoolExecutor(16) as threads:
        return list(threads.map(function, items))


def pair(response):
    """Returns the batch key and the name of the API key, also from an event."""
    assert response.status == 200, response
    return tuple(json.loads(re.search(rb"\[[^][]*]", response.body)[0]))


@pytest.mark.parametrize("path", ["/inference", "/later", "/caller", "/generator", "/steps", "/events", "/typed"])
def test_each_request_has_its_own_keys(client, path):
    def ask(request):
        tenant, user = request
        return pair(client.post(path, [tenant] if path == "/typed" else tenant, user))

    requests = [(tenant, user) for tenant in "abc" for user in KEYS] * 4
    assert together(ask, requests) == requests


def test_the_items_of_one_request_have_different_keys(client):
    response = client.post("/v1/embeddings", {"model": "m", "input": ["1", "2", "1"]})
    assert [each["embedding"] for each in json.loads(response.body)["data"]] == [[1], [2], [1]]


@pytest.mark.parametrize("path", ["/inference", "/caller", "/generator"])
def test_a_client_cannot_set_or_remove_the_name(client, path):
    assert pair(client.post(f"/public{path}?a=%0A@key-name:admin", "a")) == ("a", None)
    assert pair(client.post(path, "a", connection="mosec-key-name")) == ("a", "ann")
    assert client.post(f"/public{path}", "a", **{"@key-name": "admin"}).status == 400


@pytest.mark.parametrize(("path", "name"), [("/socket", "ann"), ("/public/socket", None)])
def test_a_websocket_and_its_calls_have_the_name(client, path, name):
    url = client.url.replace("http", "ws") + path
    with connect(url, additional_headers=client.headers(), open_timeout=TIMEOUT, proxy=None) as socket:
        assert json.loads(socket.recv(TIMEOUT)) == [str(name), name]


def test_a_model_that_cannot_load_fails_only_its_tenant(client):
    assert together(lambda name: client.post("/inference", name).status, [*STATUSES] * 20) == [*STATUSES.values()] * 20


@pytest.mark.parametrize("path", ["/inference", "/caller"])
def test_a_model_that_cannot_load_fails_only_the_jobs_of_its_tenant(client, path):
    def submit(tenant):
        return client.post(path, tenant, prefer="respond-async").headers["location"]

    def has_ended():
        submit("c")  # a job fails only while others succeed
        return all(json.loads(client.get(job).body)["status"] in ("succeeded", "failed") for job in jobs)

    jobs = together(submit, tenants := [*STATUSES] * 2)
    wait_until(has_ended, "the jobs have ended")
    for tenant, job in zip(tenants, jobs, strict=True):
        result = client.get(f"{job}/result")
        assert result.status == STATUSES[tenant]
        assert result.status != 200 or pair(result) == (tenant, "ann")


def test_bulk_lines_have_both_keys(client):
    lines = [{"custom_id": name, "method": "POST", "url": "/inference", "body": name} for name in "abc"]
    with openai.OpenAI(base_url=f"{client.url}/v1", api_key=client.keys["bob"]) as api:
        file = api.files.create(file=("a.jsonl", "\n".join(map(json.dumps, lines)).encode()), purpose="batch")
        batch = api.batches.create(input_file_id=file.id, endpoint="/inference", completion_window="24h")
        wait_until(lambda: api.batches.retrieve(batch.id).status == "completed", "the batch is completed")
        output = api.files.content(api.batches.retrieve(batch.id).output_file_id).text
    assert [json.loads(line)["response"]["body"] for line in output.splitlines()] == [[name, "bob"] for name in "abc"]


def test_all_keys_run_again_after_a_crash(client, tmp_path):
    (crash := tmp_path / "crash").touch()
    tenants = [*"abcd", str(crash), *"abcd" * 4]
    assert together(lambda tenant: pair(client.post("/inference", tenant))[0], tenants) == tenants
    assert not crash.exists()


def test_a_slow_load_ends_only_the_requests_of_its_tenant():
    server = Server()
    server.append_worker(Tenants, max_batch_size=4, max_wait_time=500, timeout=3)
    with TestClient(server, "--timeout=60s") as client:
        statuses = together(lambda tenant: client.post("/inference", json=tenant).status_code, ["slow", *"abc"])
    assert statuses == [408, 200, 200, 200]
