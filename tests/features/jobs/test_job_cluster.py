"""Jobs start, scale and outlast the replicas of a cluster, and the status shows them."""

import json
import time
import uuid
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any

import pytest
from kit import Cluster, fetch, fetch_text, read_metric

SOURCE = Path(__file__).parent / "cluster_service"
AS_JOB = {"prefer": "respond-async"}


def pipeline(stage: Mapping[str, Any] = {}, name: str = "p", **settings: Any) -> dict[str, Any]:
    stages, routes = [{"name": "s", "worker": "held:Held", **stage}], [{"path": f"/{name}", "jobs": True}]
    return {"pipeline": name, "source": str(SOURCE), "stages": stages, "routes": routes, **settings}


class HeldJob:
    """A job that runs until `finish` is called."""

    def __init__(self, cluster: Cluster, name: str = "p") -> None:
        self.cluster, self.gate = cluster, cluster.directory / uuid.uuid4().hex
        accepted = fetch(f"{cluster.url}/{name}", json.dumps(str(self.gate)).encode(), AS_JOB)
        assert accepted.status == 202, accepted
        self.path = accepted.headers["location"]

    def wait_until_started(self) -> None:
        self.cluster.wait_until(self.gate.with_suffix(".started").exists, "the start of the job")

    def finish(self) -> str:
        """Returns the result, which must be that of the first attempt."""
        self.gate.touch()
        url = self.cluster.urls[-1] + self.path
        self.cluster.wait_until(lambda: fetch(f"{url}/result").status != 409, "the end of the job")
        assert json.loads(fetch_text(url))["attempt"] == 1
        return fetch_text(f"{url}/result")


@pytest.fixture
def cluster() -> Iterator[Cluster]:
    with Cluster() as cluster:
        yield cluster


def start(cluster: Cluster, store: str = "jobs.db") -> None:
    cluster.start_member()
    cluster.start_agent(1, "--gpu=L4:24GiB")
    for number in (1, 2):
        cluster.start_gateway(number, f"--job-store={store}")
    cluster.wait_until_ready()


def serving(cluster: Cluster, name: str = "p") -> Any:
    [found] = [each for each in cluster.status()["pipelines"] if (each["name"], each["phase"]) == (name, "serving")]
    return found


def wait_for_activity(cluster: Cluster, activity: str, name: str = "p") -> None:
    cluster.wait_until(lambda: serving(cluster, name)["activity"] == activity, f"{name} is {activity}")


def wait_for_backlog(cluster: Cluster, queued: int, running: int) -> None:
    expected = [{"route": "/p", "model": None, "queued": queued, "running": running}]
    cluster.wait_until(lambda: serving(cluster).get("jobs") == expected, f"the backlog {expected}")


def test_backlog_starts_a_stopped_pipeline_and_is_counted_once(cluster: Cluster, job_store: str) -> None:
    start(cluster, job_store)
    cluster.deploy(pipeline(idle_timeout="1s"))
    wait_for_activity(cluster, "stopped")
    jobs = [HeldJob(cluster) for _ in range(3)]
    wait_for_backlog(cluster, queued=2, running=1)
    for command in (["status", "--exit-code"], ["describe", "p"]):
        assert ["p", "/p", "-", "2", "1"] in [line.split() for line in cluster.mosectl(*command).splitlines()]
    assert "a job waits" in cluster.mosectl("history", "p", "--scaling")
    for job in jobs:
        job.finish()
    wait_for_backlog(cluster, queued=0, running=0)
    wait_for_activity(cluster, "stopped")


def test_jobs_use_the_replicas_that_a_stopping_gateway_leaves(cluster: Cluster) -> None:
    cluster.start_member()
    cluster.start_agent(1)
    stopping = cluster.start_gateway(1, "--job-store=jobs.db", "--job-drain=10m")
    cluster.wait_until_ready()
    cluster.deploy(pipeline({"replicas": 4}))
    jobs = [HeldJob(cluster)]
    jobs[0].wait_until_started()
    cluster.start_gateway(2, "--job-store=jobs.db")
    cluster.wait_until_ready()
    stopping.process.terminate()
    url = cluster.urls.pop(0)
    cluster.wait_until(lambda: fetch(f"{url}/healthz").status == 503, "the drain")
    cluster.wait_until(lambda: fetch(f"{cluster.url}/healthz?route=/p").status == 200, "the route")
    jobs += [HeldJob(cluster) for _ in range(3)]
    for job in jobs:
        job.wait_until_started()
    for job in jobs[1:]:
        job.finish()
    # The first gateway exits after its job.
    jobs[0].gate.touch()
    cluster.daemons.pop("gateway-1").result()
    jobs[0].finish()


def test_status_names_the_limit_that_keeps_jobs_from_idle_replicas(cluster: Cluster) -> None:
    start(cluster)
    cluster.deploy(pipeline({"replicas": 2}, routes=[{"path": "/p", "jobs": {"parallel": 1}}]))
    jobs = [HeldJob(cluster) for _ in range(2)]
    cluster.wait_until(lambda: "`jobs.parallel` is 1" in cluster.mosectl("status"), "the advice")
    for job in jobs:
        job.finish()
    cluster.wait_until(lambda: not serving(cluster)["advice"], "the end of the advice")


@pytest.mark.long
def test_backlog_adds_replicas_until_it_has_ended(cluster: Cluster) -> None:
    start(cluster)
    cluster.deploy(pipeline({"max_replicas": 8}))
    jobs = [HeldJob(cluster) for _ in range(3)]
    for job in jobs:
        job.wait_until_started()
    assert serving(cluster)["stages"][0]["replicas"] == 3
    for job in jobs:
        job.finish()
    cluster.wait_until(lambda: serving(cluster)["stages"][0]["replicas"] == 1, "one replica", timeout=300, pause=1)


@pytest.mark.long
def test_gpu_changes_its_pipeline_between_two_jobs(cluster: Cluster) -> None:
    start(cluster)
    for name in "qp":
        cluster.deploy(pipeline({"gpus": 1}, name, idle_timeout="1h"))
    first, second = HeldJob(cluster), HeldJob(cluster)
    first.wait_until_started()
    other = HeldJob(cluster, "q")
    wait_for_activity(cluster, "stopping")
    outlast_ordinary_requests()
    for job in (first, other, second):
        job.finish()


def test_batch_for_two_models_finishes_if_the_later_one_has_priority_for_the_gpu(cluster: Cluster) -> None:
    start(cluster)
    for priority, name in enumerate("pq"):
        manifest = pipeline({"gpus": 1, "worker": "held:Echo"}, name, idle_timeout="1s", priority=priority)
        cluster.deploy(manifest | {"routes": [{"path": "/m", "models": [name], "jobs": True}]})
    bodies = [{"model": name} for name in "pq" for _ in range(50)]
    (cluster.directory / "in").write_text("\n".join(map(json.dumps, bodies)))
    cluster.mosectl("batch", f"{cluster.url}/m", cluster.directory / "in", cluster.directory / "out")
    assert [json.loads(line)["result"] for line in (cluster.directory / "out").read_text().splitlines()] == bodies


def test_the_header_of_a_canary_applies_to_the_lines_of_a_batch(cluster: Cluster) -> None:
    start(cluster)
    cluster.deploy(pipeline({"env": {"VERSION": "old"}}))
    canary = {"replicas": 1, "weight": "0%", "header": {"name": "x-canary", "value": "1"}}
    cluster.deploy(pipeline({"env": {"VERSION": "new"}}, rollout={"canary": canary, "min_healthy_time": "1s"}))
    lines = cluster.directory / "in"
    lines.write_text(json.dumps(str(lines)))  # a gate that is open
    for version, flags in {"old": [], "new": ["-H", "x-canary: 1"]}.items():
        cluster.mosectl("batch", f"{cluster.url}/p", lines, cluster.directory / version, *flags)
        assert json.loads((cluster.directory / version).read_text())["result"]["version"] == version


def outlast_ordinary_requests() -> None:
    """Without jobs, the leader waits 13 s for a stopping revision, and an agent then waits 30 s for its replica."""
    time.sleep(45)


@pytest.mark.parametrize("is_slow", [False, pytest.param(True, marks=pytest.mark.long)])
def test_job_finishes_on_its_revision_after_an_update(cluster: Cluster, is_slow: bool) -> None:
    def deploy(version: str) -> None:
        manifest = pipeline({"env": {"VERSION": version}})
        manifest["stages"].append({"name": "last", "worker": "held:Echo"})
        cluster.deploy(manifest)

    start(cluster)
    deploy("old")
    job = HeldJob(cluster)
    job.wait_until_started()
    deploy("new")
    cluster.wait_until(lambda: "stopping workers on agent-1" in cluster.mosectl("status"), "a note on the old worker")
    if is_slow:
        outlast_ordinary_requests()
    assert [json.loads(each.finish())["version"] for each in (job, HeldJob(cluster))] == ["old", "new"]


@pytest.mark.long
def test_drained_node_finishes_its_jobs(cluster: Cluster) -> None:
    start(cluster)
    cluster.deploy(pipeline())
    cluster.deploy(pipeline({"worker": "held:Yields"}, "q"))
    jobs = [HeldJob(cluster, name) for name in "pq"]
    for job in jobs:
        job.wait_until_started()
    cluster.start_agent(2)
    cluster.wait_until_ready()
    drain = cluster.start_mosectl("node", "drain", "agent-1")
    cluster.wait_until(lambda: cluster.status()["nodes"][0]["leaving"] == 2, "two draining workers")
    outlast_ordinary_requests()
    for job in jobs:
        job.gate.with_suffix(".started").unlink()
        job.finish()
        assert not job.gate.with_suffix(".started").exists()
    drain.result()


def test_gateways_without_a_common_store_are_named(cluster: Cluster) -> None:
    def wait_for_problem(text: str) -> None:
        cluster.wait_until(lambda: text in serving(cluster).get("job_problem", ""), text)
        status = cluster.run_mosectl("status", "--exit-code", status=None)
        assert status.returncode != 0 and text in status.stdout and "--job-store" in status.stdout

    cluster.start()
    manifest = cluster.directory / "p.yaml"
    manifest.write_text(json.dumps(pipeline(drain_timeout="1m")))
    for command in ("plan", "deploy"):
        result = cluster.run_mosectl(command, manifest)
        output = result.stdout + result.stderr
        assert output.count("no job store at gateway gateway-1") == 1 and "raise or remove `drain_timeout`" in output
    rejected = fetch(f"{cluster.url}/p", json.dumps(str(manifest)).encode(), AS_JOB)
    assert rejected.status >= 400 and b"--job-store" in rejected.body
    wait_for_problem("no job store")

    cluster.stop("gateway-1")
    cluster.start_gateway(1, "--job-store=one.db")
    wait_for_backlog(cluster, queued=0, running=0)
    member, metric = cluster.admin_addresses["member-1"], "mosec_control_plane_pipeline_jobs_available"
    cluster.wait_until(lambda: read_metric(member, metric, required=False) == 1, "available jobs")
    cluster.start_gateway(2, "--job-store=two.db")
    wait_for_problem("gateway-1, gateway-2 have different job stores")
    cluster.wait_until(lambda: read_metric(member, metric) == 0, "unavailable jobs")


def test_up_keeps_jobs_in_its_data_directory_and_hides_the_store_from_workers(cluster: Cluster) -> None:
    cluster.up("--data-dir=state")
    cluster.deploy(pipeline())
    job = HeldJob(cluster)
    result = job.finish()
    cluster.stop("up")
    cluster.up("--data-dir=state", env={"MOSEC_JOB_STORE": "state/jobs/jobs.db"})
    cluster.wait_until(lambda: fetch(f"{cluster.url}/healthz?route=/p").status == 200, "the route")
    assert job.finish() == result
    assert json.loads(HeldJob(cluster).finish())["store"] is None
