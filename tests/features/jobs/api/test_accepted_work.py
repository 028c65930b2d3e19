"""A key can pass its jobs on, and a command that destroys accepted jobs says so."""

import json
import re
import shlex

import openai
import pytest
from jobs.api.client import SERVICE, Client
from jobs.bulk import calls
from kit import Cluster, Service


def pipeline(keys="none", **route):
    stages, routes = [{"name": "s", "worker": "service:Steered"}], [{"path": "/steered", "jobs": True} | route]
    return {"pipeline": "p", "source": str(SERVICE.parent), "keys": keys, "stages": stages, "routes": routes}


@pytest.fixture
def cluster(job_store):
    with Cluster() as cluster:
        cluster.start_member()
        cluster.start_agent()
        cluster.start_gateway(1, f"--job-store={job_store}")
        cluster.wait_until_ready()
        yield cluster


def create_key(cluster, name, *flags):
    return Client(cluster.url, cluster.mosectl("key", "create", f"--name={name}", *flags))


def test_successors_of_a_key_get_its_jobs_and_batches(cluster, tmp_path):
    cluster.deploy(pipeline("required", models=["m"]))
    old, stranger, body = create_key(cluster, "a"), create_key(cluster, "stranger"), {"model": "m"}
    jobs = [old.hold(tmp_path / "gate", **body), *(old.submit(body) for _ in range(3))]
    lines = calls.to_lines([body] * 3, "/steered")
    batch = calls.submit(calls.connect(old.url, old.key), lines, "/steered")
    create_key(cluster, "b", "--jobs-of=a")
    new = create_key(cluster, "c", "--jobs-of=b", "--rate=1000/s", "--pipelines=p*")
    # A narrower key neither fails the jobs of the others nor gains their pipelines.
    narrow = create_key(cluster, "d", "--jobs-of=a", "--pipelines=other")
    with pytest.raises(openai.BadRequestError, match="takes no batches"):
        batches = calls.connect(narrow.url, narrow.key).batches
        batches.create(input_file_id=batch.input_file_id, endpoint="/steered", completion_window="24h")
    assert [key.get("jobs_of") for key in cluster.json("key", "list")] == [None, "a", "a", "a", None]
    for name in "ab":
        assert "jobs" not in cluster.run_mosectl("key", "delete", name).stderr
    assert cluster.mosectl("key", "list").count("sha256:") == 2
    assert old.offer(body).status == 401
    (tmp_path / "gate").touch()
    assert [new.result(job).status for job in jobs] == [200] * 4
    assert calls.finish(calls.connect(new.url, new.key), batch).request_counts.completed == 3
    assert all(client.fetch(jobs[0]).status in (401, 404) for client in (old, stranger))

    cluster.mosectl("key", "delete", "d")
    [command] = re.findall("`mosectl (key create .*)`", cluster.run_mosectl("key", "delete", "c").stderr)
    assert "--rate 1000/s --pipelines 'p*'" in command
    assert Client(cluster.url, cluster.mosectl(*shlex.split(command))).result(jobs[0]).status == 200


def test_key_of_a_script_can_have_a_successor(tmp_path):
    old, new, store = "a" * 16, "b" * 16, f"--job-store={tmp_path}/jobs.db"
    for name in "ab":
        (tmp_path / name).mkdir()
    with Service(tmp_path / "a", SERVICE, store, env={"MOSEC_KEYS": old}) as service:
        job = Client(service.url, old).submit({})
        service.stop()
    with Service(tmp_path / "b", SERVICE, store, env={"MOSEC_KEYS": f"{new} jobs_of={old}"}) as service:
        assert Client(service.url, new).result(job).status == 200
        assert Client(service.url, old).offer({}).status == 401


def queue_three(cluster, gate):
    client = Client(cluster.url)
    client.hold(gate, model="m")
    for _ in range(3):
        client.submit({"model": "m"})

    def backlogs():
        return [(it["queued"], it["running"]) for each in cluster.status()["pipelines"] for it in each.get("jobs", [])]

    cluster.wait_until(lambda: backlogs() == [(3, 1)], "the backlog")


ONE_AT_A_TIME = {"models": ["m"], "jobs": {"parallel": 1}}


@pytest.mark.parametrize("job_store", ["sqlite"], indirect=True)
@pytest.mark.parametrize(
    ("command", "reason"),
    [
        ("delete p", "will fail, because the pipeline is deleted"),
        ("rollback p", "may fail, because the new revision has no `jobs`"),
        ("deploy renamed.yaml", "will fail, because the new revision does not have this path"),
    ],
)
def test_command_counts_the_jobs_that_it_fails(cluster, tmp_path, command, reason):
    cluster.deploy(pipeline(jobs=False))
    cluster.deploy(pipeline(**ONE_AT_A_TIME))
    (cluster.directory / "renamed.yaml").write_text(json.dumps(pipeline(path="/renamed")))
    queue_three(cluster, tmp_path / "gate")
    assert f"warning: 3 queued jobs of /steered {reason}" in cluster.run_mosectl(*command.split()).stderr
    (tmp_path / "gate").touch()


@pytest.mark.parametrize("job_store", ["sqlite"], indirect=True)
def test_plan_and_bench_warn_of_jobs(cluster, tmp_path):
    cluster.deploy(pipeline(**ONE_AT_A_TIME))
    queue_three(cluster, tmp_path / "gate")
    for manifest, reasons in [
        (pipeline(models=["n", "m"]), []),
        (pipeline(), []),
        (pipeline(models=["n"]), ["does not have the model m"]),
        (pipeline("required"), ["requires API keys"]),
        (pipeline("required", public=True), []),
    ]:
        (tmp_path / "p.yaml").write_text(json.dumps(manifest))
        warnings = [line for line in cluster.json("plan", tmp_path / "p.yaml")["warnings"] if "queued" in line]
        assert warnings == [f"3 queued jobs of /steered may fail, because the new revision {it}" for it in reasons]
    flags = ("-d", '{"model": "m"}', "-H", "Prefer: respond-async", "-c1", "--duration=500ms")
    assert "measures only submissions" in cluster.run_mosectl("bench", f"{cluster.url}/steered", *flags).stderr
    (tmp_path / "gate").touch()


@pytest.mark.parametrize("job_store", ["sqlite"], indirect=True)
def test_abort_counts_the_jobs_that_only_the_canary_can_run(cluster, tmp_path):
    cluster.deploy(pipeline(path="/other", jobs=False))
    rollout = {"canary": {"replicas": 1, "weight": "50%"}, "min_healthy_time": "1s"}
    cluster.deploy(pipeline(**ONE_AT_A_TIME) | {"rollout": rollout})
    queue_three(cluster, tmp_path / "gate")
    warning = "3 queued jobs of /steered will fail, because the serving revision does not have this path"
    assert warning in cluster.run_mosectl("rollout", "abort", "p").stderr
    (tmp_path / "gate").touch()
