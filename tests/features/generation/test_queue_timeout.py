"""Requests that wait for the `queue_timeout` of a busy stage get 429, wherever they wait."""

import functools
import json
import re
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest
from kit import TIMEOUT, Cluster, fetch, read_metric, wait_until
from support import APP, GENERATOR, SERVICES, Stream, deploy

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
    stages += [{"name": "gather", "worker": "workers:Gather", "calls": {"callee": "callee"}}]
    routes = [{"path": f"/{name}", "stages": names} for name, names in (ROUTES | {"gather": ["gather"]}).items()]
    routes += [{"path": "/app", "strip": "/app", "stages": ["app"]}]
    routes += [{"path": "/generator/v1/chat/completions", "stages": ["generator"]}]
    deploy(shared_cluster, *stages, routes=routes)
    return shared_cluster.url


def assert_rejected(response) -> None:
    assert (response.status, response.headers["retry-after"]) == (429, "1"), response


def post_to(url: str, directory: Path, name: object):
    body = {"started": str(directory / f"started-{name}"), "until": str(directory / "end"), "max_tokens": 1}
    return fetch(url, json.dumps(body).encode(), {"x-tenant": "a"})


@pytest.mark.parametrize("route", ROUTES)
def test_requests_for_a_busy_worker_are_rejected_without_running(url: str, route: str, tmp_path: Path) -> None:
    post = functools.partial(post_to, f"{url}/{route}", tmp_path)
    with ThreadPoolExecutor(9) as threads:
        running = threads.submit(post, "first")
        try:
            wait_until((tmp_path / "started-first").exists, "the first request")
            waiting = {name: threads.submit(post, name) for name in range(8)}
            rejected = {name: each.result() for name, each in waiting.items()}
        finally:
            (tmp_path / "end").touch()
        assert running.result().status == 200
    assert post("last").status == 200
    for name, response in rejected.items():
        assert_rejected(response)
        assert not (tmp_path / f"started-{name}").exists()


def test_a_gather_that_has_begun_is_finished(url: str, tmp_path: Path) -> None:
    post = functools.partial(post_to, f"{url}/gather", tmp_path)
    with ThreadPoolExecutor(1) as threads:
        begun = threads.submit(post, "first")
        try:
            wait_until((tmp_path / "started-first").exists, "the first call")
            assert_rejected(post_to(f"{url}/call", tmp_path, "later"))
        finally:
            (tmp_path / "end").touch()
        assert begun.result().status == 200


def test_requests_that_were_held_for_a_start_keep_waiting(shared_cluster: Cluster, tmp_path: Path) -> None:
    pause, routes = tmp_path / "pause", {"/held": ["s"], "/held-later": ["prepare", "s"], "/held-call": ["caller"]}
    stages = [HOLD | {"name": "s", "args": {"pause": str(pause)}}]
    stages += [{"name": "prepare", "worker": "workers:Prepare", "max_batch_size": 2}]
    stages += [{"name": "caller", "worker": "workers:Relay", "calls": {"callee": "s"}}]
    manifest = {"pipeline": "held", "source": SERVICES, "timeout": f"{TIMEOUT}s", "idle_timeout": "1s"}
    shared_cluster.deploy(
        manifest | {"stages": stages, "routes": [{"path": path, "stages": names} for path, names in routes.items()]}
    )
    url = shared_cluster.url
    wait_until(lambda: re.search(r"(?m)^held .*stopped", shared_cluster.mosectl("status")), "the stop")
    pause.touch()
    with ThreadPoolExecutor(9) as threads:
        held = [threads.submit(post_to, url + path, tmp_path, "held") for path in list(routes) * 3]
        try:
            wait_until(lambda: read_metric(url, "mosec_gateway_held_requests") == len(held), "all are held")
            pause.unlink()
            wait_until((tmp_path / "started-held").exists, "the start")
            assert_rejected(post_to(f"{url}/held", tmp_path, "new"))
        finally:
            pause.unlink(missing_ok=True)
            (tmp_path / "end").touch()
        assert [each.result().status for each in held] == [200] * len(held)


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
