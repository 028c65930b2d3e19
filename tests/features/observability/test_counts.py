"""Tests the figures for failures and utilization, where a job or a batch is not a plain request."""

import json
import re
from collections.abc import Iterator
from typing import Any

import pytest
from kit import Cluster, fetch, fetch_text, read_metric
from live_cluster import SERVICE


def manifest(cluster: Cluster, worker: str = "Sleep") -> dict[str, Any]:
    stage = {
        "name": "work",
        "worker": f"measured:{worker}",
        "args": {"log": cluster.directory / "log", "stage": "work"},
    }
    return {"pipeline": "work", "source": SERVICE, "stages": [stage], "routes": [{"path": "/work", "jobs": True}]}


@pytest.fixture
def cluster() -> Iterator[Cluster]:
    with Cluster() as cluster:
        cluster.up()
        cluster.deploy(manifest(cluster))
        yield cluster


def submit(cluster: Cluster, **body: float) -> str:
    """Returns the URL of a new job."""
    response = fetch(f"{cluster.url}/work", json.dumps({"id": 0, **body}).encode(), {"prefer": "respond-async"})
    return f"{cluster.url}/mosec/jobs/{json.loads(response.body)['id']}"


def test_a_job_counts_once_however_often_it_is_attempted(cluster: Cluster) -> None:
    def revision() -> Any:
        return cluster.status()["pipelines"][0]

    job = submit(cluster, seconds=0, status=500)
    cluster.wait_until(lambda: cluster.json("jobs", "errors")["repeating"] == 1, "a report of the first attempt")
    assert revision()["load"]["errors"] == 0

    def has_failed() -> bool:
        submit(cluster, seconds=0)  # a job fails only while others succeed
        return bool(json.loads(fetch_text(job))["status"] == "failed")

    cluster.wait_until(has_failed, "the end of the job")
    listed = cluster.json("jobs", "errors")
    assert ([group["count"] for group in listed["errors"]], listed["repeating"]) == ([1], 0)
    cluster.wait_until(lambda: revision()["load"]["errors"] > 0, "the failure in the status")
    page = fetch_text(f"{cluster.url}/metrics")
    assert re.search(r'^mosec_gateway_job_attempts_total{.*"retried".*} [1-9]', page, re.M)
    assert re.findall(r'^mosec_gateway_requests_total{code="500".*} (\d+)', page, re.M) == ["1"]


def test_a_job_that_is_not_stored_counts_as_rejected(cluster: Cluster) -> None:
    headers = {"prefer": "respond-async", "idempotency-key": "k"}
    bodies = [json.dumps({"id": number, "seconds": 0}).encode() for number in (0, 1)]
    assert [fetch(f"{cluster.url}/work", body, headers).status for body in bodies] == [202, 422]
    page = fetch_text(f"{cluster.url}/metrics")
    assert 'mosec_gateway_rejected_total{pipeline="work",reason="idempotency_key_reused"} 1' in page


def test_failed_attempts_revert_a_rollout_although_their_jobs_succeed(cluster: Cluster) -> None:
    rollout = {"canary": {"weight": "50%"}, "thresholds": {"max_error_rate": "50%", "min_requests": 5}}
    cluster.deploy(manifest(cluster, "Broken") | {"rollout": rollout})
    jobs = []

    def is_reverted() -> bool:
        jobs.append(submit(cluster, seconds=0))
        return "failed" in cluster.mosectl("history", "work")

    cluster.wait_until(is_reverted, "the end of the canary")
    cluster.wait_until(lambda: {json.loads(fetch_text(job))["status"] for job in jobs} == {"succeeded"}, "all jobs")


def test_busy_time_grows_while_a_batch_runs(cluster: Cluster) -> None:
    job = submit(cluster, seconds=4)
    busy = "mosec_agent_busy_seconds_total"
    cluster.wait_until(lambda: read_metric(cluster.url, busy) > 0, "some busy time")
    assert read_metric(cluster.url, busy) < 4
    cluster.wait_until(lambda: json.loads(fetch_text(job))["status"] == "succeeded", "the end of the job")
    assert read_metric(cluster.url, busy) <= read_metric(cluster.url, "mosec_agent_available_seconds_total")
