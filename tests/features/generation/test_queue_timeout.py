"""Requests that wait for the `queue_timeout` of a busy stage get 429, wherever they wait."""

import json
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest
from kit import TIMEOUT, Cluster, fetch, wait_until
from support import APP, GENERATOR, Stream, deploy

LIMIT = {"queue_timeout": "200ms"}
HOLD = {"worker": "workers:Hold", "timeout": f"{TIMEOUT}s", **LIMIT}
# The stages of each route whose requests wait for a worker with batches.
ROUTES = {"first": ["first"], "later": ["prepare", "later"], "affinity": ["affinity"], "call": ["caller"]}


@pytest.fixture(scope="module")
def url(shared_cluster: Cluster) -> str:
    stages = [stage | LIMIT | {"max_concurrency": 1} for stage in (APP, GENERATOR)]
    stages += [HOLD | {"name": "first"}, HOLD | {"name": "later"}]
    stages += [HOLD | {"name": "affinity", "affinity": "header:x-tenant"}]
    stages += [{"name": "prepare", "worker": "workers:Prepare", "max_batch_size": 2}]
    stages += [{"name": "caller", "worker": "workers:Relay", "calls": {"callee": "callee"}}, HOLD | {"name": "callee"}]
    routes = [{"path": f"/{name}", "stages": names} for name, names in ROUTES.items()]
    routes += [{"path": "/app", "strip": "/app", "stages": ["app"]}]
    routes += [{"path": "/generator/v1/chat/completions", "stages": ["generator"]}]
    deploy(shared_cluster, *stages, routes=routes)
    return shared_cluster.url


def assert_rejected(response) -> None:
    assert (response.status, response.headers["retry-after"]) == (429, "1"), response


@pytest.mark.parametrize("route", ROUTES)
def test_requests_for_a_busy_worker_are_rejected_without_running(url: str, route: str, tmp_path: Path) -> None:
    def post(name: object):
        body = {"started": str(tmp_path / f"started-{name}"), "until": str(tmp_path / "end"), "max_tokens": 1}
        return fetch(f"{url}/{route}", json.dumps(body).encode(), {"x-tenant": "a"})

    with ThreadPoolExecutor(9) as threads:
        running = threads.submit(post, "first")
        try:
            wait_until((tmp_path / "started-first").exists, "the first request")
            waiting = {name: threads.submit(post, name) for name in range(8)}
            # A new worker may get one batch in advance, which no longer is in a queue.
            wait_until(lambda: sum(each.done() for each in waiting.values()) >= 7, "the rejections")
            rejected = {name: each.result() for name, each in waiting.items() if each.done()}
        finally:
            (tmp_path / "end").touch()
        assert running.result().status == 200
    assert post("last").status == 200
    for name, response in rejected.items():
        assert_rejected(response)
        assert not (tmp_path / f"started-{name}").exists()


@pytest.mark.parametrize("stage", ["app", "generator"])
def test_requests_beside_a_long_stream_are_rejected(url: str, stage: str, tmp_path: Path) -> None:
    stream = Stream(url, stage, until=tmp_path / "end")
    try:
        response = fetch(f"{url}/{stage}/v1/chat/completions", b"{}", {"content-type": "application/json"})
    finally:
        (tmp_path / "end").touch()
    assert_rejected(response)
    assert "a wait of 200ms" in response.headers["mosec-hint"]
    stream.finish()
