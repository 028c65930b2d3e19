"""Jobs at two gateways, and before and after the life of their route."""

import json
from pathlib import Path
from typing import Any

import pytest
from jobs.api.client import SERVICE, Client
from jobs.api.service import ENGINE
from kit import Cluster, Program, Service, read_metric, wait_until


def pipeline(stage: dict[str, Any], **route: Any) -> dict[str, Any]:
    return {"pipeline": stage["name"], "source": SERVICE.parent, "stages": [stage], "routes": [route]}


def test_store_is_opened_for_the_first_route_and_outlives_it(tmp_path: Path) -> None:
    store = tmp_path / "store" / "jobs.db"
    with Cluster() as cluster:
        cluster.start_member()
        cluster.start_agent()
        for number in (1, 2):
            cluster.start_gateway(number, f"--job-store={store}")
        cluster.wait_until_ready()
        first, second = map(Client, cluster.urls)
        cluster.deploy(pipeline({"name": "engine", "engine": ENGINE}, path="/v1"))
        assert "no route has `jobs`" in first.fetch("/mosec/jobs/a").headers["mosec-hint"]
        assert json.loads(first.offer({}, "/v1/a").body)["headers"]["prefer"] == "respond-async"
        assert not store.parent.exists()

        cluster.deploy(pipeline({"name": "steered", "worker": "service:Steered"}, path="/steered", jobs=True))
        assert first.fetch("/v1/files").body == b"engine"
        running = first.hold(tmp_path / "gate")
        queued = [client.submit({}) for client in (second, first)]
        # Each gateway has then had the chance to claim a job for the only replica.
        wait_until(lambda: all(read_metric(url, "mosec_gateway_jobs", False) == 3 for url in cluster.urls), "backlogs")
        wait_until(lambda: second.status(running)["progress"], "the progress")
        assert [second.status(job)["status"] for job in (running, *queued)] == ["running", "queued", "queued"]
        assert [second.status(job)["attempt"] for job in queued] == [0, 0]
        second.delete(running)
        assert [second.result(job).status for job in queued] == [200, 200]

        cluster.mosectl("delete", "steered")
        cluster.stop("gateway-1")
        cluster.start_gateway(1, f"--job-store={store}")
        cluster.wait_until_ready()
        assert first.result(queued[0]).status == 200


def test_only_runner_uses_all_replicas(tmp_path: Path) -> None:
    with Cluster() as cluster:
        cluster.start_member()
        cluster.start_agent()
        for number, runs in enumerate(("false", "true"), 1):
            cluster.start_gateway(number, "--job-store=jobs.db", f"--run-jobs={runs}")
        cluster.wait_until_ready()
        cluster.deploy(pipeline({"name": "s", "worker": "service:Steered", "replicas": 3}, path="/steered", jobs=True))
        client = Client(cluster.url)
        jobs = [client.hold(tmp_path / name, silent=True) for name in "abc"]
        wait_until(lambda: all(client.status(job)["status"] == "running" for job in jobs), "the starts in the store")
        assert [client.status(job)["progress"] for job in jobs] == [None] * 3
        for name in "abc":
            (tmp_path / name).touch()
        assert [client.result(job).status for job in jobs] == [200] * 3
        assert [read_metric(url, "mosec_gateway_job_attempts_total", False) for url in cluster.urls] == [0, 3]


def test_job_stays_queued_past_the_timeout_behind_a_worker_that_ignores_a_cancel(tmp_path: Path) -> None:
    with Service(tmp_path, SERVICE, "--timeout=300") as service:
        client = Client(service.url)
        client.delete(client.hold(tmp_path / "gate", stubborn=True))
        job, later = client.submit({"gate": tmp_path / "next", "silent": True}), client.submit({})
        wait_until(lambda: client.status(job)["attempt"], "the claim")
        for _ in range(3):
            assert "Prefer: respond-async" in client.fetch("/steered", {}).headers["mosec-hint"]
        found = [(each["status"], each["position"], each["started_at"]) for each in map(client.status, (job, later))]
        assert found == [("queued", 0, None), ("queued", 1, None)]
        assert client.fetch(f"{job}/result").headers["mosec-job-status"] == "queued"
        (tmp_path / "gate").touch()
        wait_until(lambda: client.status(job)["status"] == "running", "the start")
        (tmp_path / "next").touch()
        assert (client.result(job).status, client.status(job)["attempt"]) == (200, 1)


@pytest.mark.long
def test_other_service_gets_a_store_only_after_the_first_has_ended(tmp_path: Path, job_store: str) -> None:
    flags, other = ("--address=127.0.0.1", "--port=0", f"--job-store={job_store}"), {"MODEL": "other"}
    for name in "abc":
        (tmp_path / name).mkdir()
    with Service(tmp_path / "a", SERVICE, *flags) as first:
        job = Client(first.url).hold(tmp_path / "gate")
        with Program(tmp_path / "b", SERVICE, *flags, env=other) as second:
            assert "another service or cluster uses the job store" in second.result(1)
        first.stop()
    (tmp_path / "gate").touch()
    with Service(tmp_path / "c", SERVICE, *flags, env=other) as edited:
        assert Client(edited.url).result(job).status == 200


def test_deploy_says_that_no_gateway_can_take_jobs(tmp_path):
    manifest = pipeline({"name": "s", "worker": "service:Steered"}, path="/steered", jobs=True)
    (tmp_path / "p.yaml").write_text(json.dumps(manifest, default=str))
    with Cluster() as cluster:
        cluster.start_member()
        cluster.start_agent()
        assert "no gateway is up" in cluster.run_mosectl("deploy", tmp_path / "p.yaml").stderr
        cluster.start_gateway(1, "--job-store=jobs.db")
        cluster.wait_until(lambda: cluster.status()["gateways"], "the gateway")
        assert "no gateway is up" not in cluster.run_mosectl("deploy", tmp_path / "p.yaml").stderr
