"""`ctx.job_id`, `ctx.progress` and `ctx.cancelled` in each kind of worker."""

import itertools
import json
import math
import shutil
from pathlib import Path
from types import SimpleNamespace

import numpy
import pytest
from jobs_service import Batched
from kit import Cluster, Service, fetch, fetch_text, wait_until
from kit.process import is_running

from mosec import Context, Server, _progress
from mosec.context import RequestState
from mosec.testing import TestClient

SCRIPT = Path(__file__).with_name("jobs_service.py")
ROUTES = ["/inference", "/generator", "/steps", "/lists", "/async", "/later", "/earlier", "/caller"]


def submit(url, path, **data):
    """Returns the URL of a new job."""
    status, headers, body = fetch(url + path, json.dumps(data, default=str).encode(), {"prefer": "respond-async"})
    assert status == 202, body
    return url + headers["location"]


def wait_for(job, **fields):
    wait_until(lambda: fields.items() <= json.loads(fetch_text(job)).items(), f"{job} has {fields}")


def assert_returns_its_id(job):
    wait_for(job, status="succeeded", attempt=1)
    assert job.rpartition("/")[2] in fetch_text(f"{job}/result")


@pytest.fixture(scope="module", params=[pytest.param("standalone", marks=pytest.mark.long), "cluster"])
def url(request, tmp_path_factory):
    directory = tmp_path_factory.mktemp("jobs")
    if request.param == "standalone":
        with Service(directory, SCRIPT, "--all") as service:
            yield service.url
        return
    with Cluster() as cluster:
        cluster.up("--agents=2", "--data-dir=data")
        cluster.mosectl("deploy", shutil.copy(SCRIPT, directory), "--name=jobs", "--", "--all", "--timeout=60s")
        yield cluster.url


def test_each_kind_of_worker_has_the_id_and_reports_progress(url, tmp_path):
    jobs = [submit(url, path, gate=tmp_path / "gate") for path in ROUTES]
    for job in jobs:
        wait_for(job, status="running", progress=0.25)
    (tmp_path / "gate").touch()
    for job in jobs:
        assert_returns_its_id(job)


def test_an_ordinary_request_cannot_pose_as_a_job(url):
    for path in ROUTES:
        assert '"job":null' in "".join(fetch_text(url + path, b'{"gate": "/"}', {"mosec-job-id": "forged"}).split())


def test_workers_see_a_cancellation(url, tmp_path):
    jobs = [submit(url, path, gate=tmp_path / path[1:]) for path in ("/inference", "/generator", "/async")]
    for job in jobs:
        wait_for(job, progress=0.25)
        fetch(job, method="DELETE")
    wait_until(lambda: len(list(tmp_path.glob("*.cancelled"))) == len(jobs), "the workers stop")


def test_progress_continues_on_a_replica_that_drains(tmp_path):
    with Cluster() as cluster:
        cluster.up("--data-dir=data")
        deploy = ("deploy", shutil.copy(SCRIPT, tmp_path), "--name=jobs")
        cluster.mosectl(*deploy)
        idle = cluster.status()["pipelines"][0]["replicas"][1]["pid"]
        job = submit(cluster.url, "/inference", gate=tmp_path / "gate")
        wait_for(job, progress=0.25)
        cluster.mosectl(*deploy, "--", "--second")
        wait_until(lambda: not is_running(idle), "the agent stops the old revision")
        (tmp_path / "gate.half").touch()
        wait_for(job, progress=0.5)
        (tmp_path / "gate").touch()
        assert_returns_its_id(job)


@pytest.mark.long
def test_a_job_with_progress_survives_the_crash_of_its_neighbor(tmp_path):
    server = Server()
    server.append_worker(Batched, max_batch_size=2, max_wait="1m", jobs=True)
    with TestClient(server) as client:
        job = submit(client.url, "/inference", gate=tmp_path / "gate")
        submit(client.url, "/inference", gate=tmp_path / "gate", crash=True)
        wait_for(job, progress=0.25)
        (tmp_path / "gate").touch()
        assert_returns_its_id(job)


@pytest.fixture
def report(monkeypatch):
    """Returns the thousandths that are sent for some values. `step`: seconds between two looks at the clock."""

    def report(values, headers=b"@job:a\n", step=0):
        sent, context = [], Context(RequestState(7, headers))
        monkeypatch.setattr(_progress, "send", lambda _request, thousandths: sent.append(thousandths))
        monkeypatch.setattr(_progress, "time", SimpleNamespace(monotonic=itertools.count(1, step).__next__))
        for value in values:
            context.progress(value)
        return sent

    return report


def test_a_tight_loop_sends_few_reports(report):
    assert report(done / 10_000 for done in range(10_001)) == list(range(0, 1001, 10))
    assert len(report([0, 1] * 5000)) == 301
    assert len(report([0.001, 0.002] * 500, step=1)) == 1000


def test_no_number_ends_a_job(report):
    assert report([-1, math.nan, numpy.float32(0.4), math.inf, 0.5, 40]) == [0, 400, 1000, 500, 1000]
    assert report([0.5], headers=b"") == []
    assert Context().job_id is None
