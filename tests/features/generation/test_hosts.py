"""Tests routes with `host` on a cluster with two gateways. Only the second one trusts the test as a proxy."""

import contextlib
import json
import socket
import sys
from functools import partial
from http.client import HTTPConnection
from pathlib import Path

import h2.connection
import h2.events
import pytest
from kit import TIMEOUT, Cluster, Load, Service, fetch, fetch_text, wait_until

SOURCE = Path(__file__).with_name("hosts")
ASYNC = {"prefer": "respond-async"}


def manifest(name, *routes, app=None, stage=None, **keys):
    engine = {"name": "app", "engine": f"{sys.executable} app.py {{port}}", "env": {"APP": app or name}}
    settings = {"pipeline": name, "source": str(SOURCE), "rollout": {"min_healthy_time": "0s"}}
    return settings | {"stages": [engine | (stage or {})], "routes": routes} | keys


def ask(url, host, path="/", body=None, headers=None):
    return json.loads(fetch_text(url + path, body, {"host": host, **(headers or {})}))


def post_http2(url, authority, path, body, content_type):
    client, response = h2.connection.H2Connection(), b""
    client.initiate_connection()
    target = [(":method", "POST"), (":scheme", "http"), (":authority", authority), (":path", path)]
    client.send_headers(1, [*target, ("content-type", content_type)])
    client.send_data(1, body, end_stream=True)
    with socket.create_connection(tuple(url.removeprefix("http://").split(":")), TIMEOUT) as connection:
        while True:
            connection.sendall(client.data_to_send())
            assert (data := connection.recv(65536)), "the gateway has closed the connection"
            for event in client.receive_data(data):
                if isinstance(event, h2.events.DataReceived):
                    response += event.data
                elif isinstance(event, h2.events.StreamEnded):
                    return response


@pytest.fixture(scope="module")
def cluster():
    with Cluster() as cluster:
        cluster.start(gateways=0)
        store = f"--job-store={cluster.directory}/jobs.db"
        cluster.start_gateway(1, store)
        cluster.start_gateway(2, store, "--trusted-proxies=127.0.0.0/8")
        cluster.wait_until_ready()
        cluster.deploy(manifest("plain", {"path": "/v1", "jobs": True}))
        cluster.deploy(manifest("a", {"host": "A.Test.", "path": "/", "jobs": True}))
        routes = [{"host": host, "path": "/", "jobs": True} for host in ("b.test", "alias.test")]
        printed = cluster.deploy(manifest("b", *routes, stage={"host_header": "localhost"}))
        assert "b.test" in printed
        yield cluster


def test_each_app_has_the_root_of_its_host(cluster):
    for url in cluster.urls:
        for host, path, app in [
            ("a.test", "/", "a"),
            ("A.TEST.:8000", "/v1/chat", "a"),
            ("b.test", "/", "b"),
            ("alias.test", "/x", "b"),
            ("other.test", "/v1/chat", "plain"),
        ]:
            assert ask(url, host, path)["app"] == app, (host, path)
        missing = fetch(f"{url}/x", headers={"host": "other.test"})
        assert missing.status == 404
        assert "another `host`" in str(missing.headers)


def test_the_target_goes_before_the_header_and_only_a_proxy_can_replace_it(cluster):
    with contextlib.closing(HTTPConnection(cluster.url.removeprefix("http://"), timeout=TIMEOUT)) as connection:
        connection.request("GET", "http://a.test/x", headers={"host": "b.test"})
        assert json.load(connection.getresponse())["app"] == "a"
    forwarded = {"x-forwarded-host": "b.test"}
    assert [ask(url, "a.test", headers=forwarded)["app"] for url in cluster.urls] == ["a", "b"]


def test_http2_names_the_host_in_its_authority(cluster):
    assert json.loads(post_http2(cluster.url, "A.test:80", "/", b"{}", "application/json"))["app"] == "a"


def test_each_host_has_its_own_models(cluster):
    for name, models in [("m1", ["chat"]), ("m2", ["chat", "embed"])]:
        cluster.deploy(manifest(name, {"host": f"{name}.test", "path": "/v1", "models": models}))
        assert [each["id"] for each in ask(cluster.url, f"{name}.test", "/v1/models")["data"]] == models
    for host, app in [("m1.test", "m1"), ("m2.test", "m2"), ("other.test", "plain")]:
        assert ask(cluster.url, host, "/v1/chat/completions", b'{"model": "chat"}')["app"] == app


def test_open_inference_and_grpc_follow_the_host(cluster):
    route = {"host": "tensors.test", "path": "/v2/models/m", "protocol": "open_inference"}
    cluster.deploy(manifest("tensors", route) | {"stages": [{"name": "m", "worker": "tensors:Same"}]})
    assert ask(cluster.url, "tensors.test", "/v2/health/ready") == {"ready": True}
    assert ask(cluster.url, "tensors.test", "/v2/models/m")["name"] == "m"
    assert fetch(f"{cluster.url}/v2/models/m", headers={"host": "other.test"}).status == 404
    # A frame with a message whose first field is the name of the model.
    path, message = "/inference.GRPCInferenceService/ModelMetadata", b"\0\0\0\0\3\n\1m"
    assert b"FP32" in post_http2(cluster.url, "tensors.test", path, message, "application/grpc")
    assert b"FP32" not in post_http2(cluster.url, "other.test", path, message, "application/grpc")


def test_an_engine_can_ask_for_another_name(cluster):
    assert ask(cluster.url, "a.test:80")["host"] == "a.test:80"
    assert ask(cluster.url, "b.test") == {"app": "b", "path": "/", "host": "localhost", "forwarded": "b.test"}


def test_the_gateway_keeps_its_pages_and_reports_name_the_host(cluster):
    page = partial(fetch_text, headers={"host": "a.test"})
    assert page(f"{cluster.url}/healthz") == page(f"{cluster.url}/healthz?route=a.test/") == "ok\n"
    metrics = page(f"{cluster.url}/metrics")
    assert 'route="a.test/"' in metrics
    assert 'route="/v1"' in metrics
    assert "/v1" not in ask(cluster.url, "a.test", "/openapi/metadata.json")["paths"]
    assert "/v1" in ask(cluster.url, "other.test", "/openapi/metadata.json")["paths"]
    routes = {each["name"]: each["routes"] for each in cluster.status()["pipelines"]}
    assert (routes["plain"], routes["b"]) == (["/v1"], ["b.test/", "alias.test/"])
    assert "alias.test/" in cluster.mosectl("describe", "b")


@pytest.mark.parametrize(
    ("host", "problem"),
    [("a.test", 'path "a.test/" is already used'), ("https://c.test", "remove the scheme"), ("c.test:80", "the port")],
)
def test_a_taken_or_wrong_host_is_refused(cluster, host, problem):
    with pytest.raises(AssertionError, match=problem):
        cluster.deploy(manifest("c", {"host": host, "path": "/"}))


def test_an_update_fails_no_request(cluster):
    seen = set()
    route = {"host": "update.test", "path": "/"}
    cluster.deploy(manifest("update", route, app="old"))
    clients = [lambda url=url: seen.add(ask(url, "update.test", "/v1/x", b"{}")["app"]) for url in cluster.urls]
    with Load(*clients, pause=0.005):
        wait_until(lambda: seen, "a response")
        cluster.deploy(manifest("update", route, app="new"))
        wait_until(lambda: "new" in seen, "a response of the new revision")
    assert seen == {"old", "new"}


def test_a_canary_shares_the_requests_of_its_host(cluster):
    route = {"host": "canary.test", "path": "/"}
    cluster.deploy(manifest("canary", route, app="old"))
    rollout = {"min_healthy_time": "0s", "canary": {"replicas": 1, "weight": "50%"}}
    cluster.deploy(manifest("canary", route, app="new", rollout=rollout))
    for url in cluster.urls:
        wait_until(lambda url=url: {ask(url, "canary.test")["app"] for _ in range(10)} == {"old", "new"}, "both apps")


def test_keys_follow_the_route(cluster):
    own, other = (cluster.mosectl("key", "create", f"--name={name}", f"--pipelines={name}") for name in ("locked", "a"))
    cluster.deploy(manifest("locked", {"host": "locked.test", "path": "/"}, keys="required"))
    for url in cluster.urls:
        for key, status in [("none", 401), (other, 403), (own, 200)]:
            headers = {"host": "locked.test", "authorization": f"Bearer {key}"}
            assert fetch(f"{url}/v1/x", headers=headers).status == status
        assert ask(url, "a.test")["app"] == "a"


def test_a_job_runs_on_the_route_that_has_accepted_it(cluster):
    for url, headers, app in [
        (cluster.urls[0], {"host": "a.test"}, "a"),
        (cluster.urls[0], {"host": "other.test", "x-forwarded-host": "a.test"}, "plain"),
        (cluster.urls[1], {"host": "a.test", "x-forwarded-host": "b.test"}, "b"),
        (cluster.urls[1], {"host": "a.test", "x-forwarded-host": "other.test"}, "plain"),
    ]:
        accepted = fetch(f"{url}/v1/work?n=1", b"{}", headers | ASYNC)
        assert accepted.status == 202, accepted
        read = partial(fetch, f"{cluster.url}{accepted.headers['location']}/result", headers={"host": "a.test"})
        wait_until(lambda read=read: read().status == 200, "the result")
        result = json.loads(read().body)
        assert (result["app"], result["path"]) == (app, "/v1/work?n=1")


def test_bulk_work_and_bench_take_the_host_from_a_header(cluster):
    lines, results = cluster.directory / "lines.jsonl", cluster.directory / "results.jsonl"
    lines.write_text('{"n": 1}\n{"n": 2}\n')
    cluster.run("mosectl", "batch", f"{cluster.url}/v1/work", lines, results, "-H", "Host: b.test")
    assert results.read_text().replace(" ", "").count('"app":"b"') == 2
    cluster.run("mosectl", "bench", f"{cluster.url}/x", "-d", "{}", "-c", "1", "--duration=100ms", "-H", "Host: b.test")


def test_a_limited_deployer_keeps_its_host_but_cannot_name_another(cluster):
    token = cluster.mosectl("token", "create", "--role=deployer", "--name=ann", "--pipelines=team")
    run = partial(cluster.run, "mosectl", env={"XDG_CONFIG_HOME": cluster.directory / "ann"})
    run("login", f"--control-plane={cluster.control_plane}", "--name=ann", f"--token={token}")

    def deploy(route, app="team"):
        (file := cluster.directory / "team.yaml").write_text(json.dumps(manifest("team", route, app=app)))
        run("deploy", file)

    own = {"host": "team.test", "path": "/"}
    cluster.deploy(manifest("team", own))
    for host, path in [("127.0.0.1", "/"), ("api.test", "/v1"), ("api.test", "/later"), ("a.test", "/v1")]:
        with pytest.raises(AssertionError, match="ask an admin"):
            deploy({"host": host, "path": path})
    deploy(own, app="updated")
    assert ask(cluster.url, "team.test")["app"] == "updated"
    assert ask(cluster.url, "api.test", "/v1")["app"] == "plain"


def test_a_script_has_its_host_only_on_a_cluster(cluster, tmp_path):
    cluster.deploy(SOURCE / "server.py")
    assert ask(cluster.url, "script.test")["app"] == "script"
    moved = cluster.run_mosectl("deploy", SOURCE / "server.py", "--route-host=Moved.Test")
    assert "changes the host of the route script.test/" in moved.stderr
    assert "with the header `Host: moved.test`" in moved.stderr
    assert ask(cluster.url, "moved.test")["app"] == "script"
    with Service(tmp_path, SOURCE / "server.py") as service:
        assert ask(service.url, "localhost")["app"] == "script"
