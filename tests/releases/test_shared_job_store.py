"""Gateways of the release 92b1b640 share a store with new ones."""

import contextlib
import json
import sqlite3
from pathlib import Path

import builder
import pytest
from jobs.api.client import Client
from jobs.bulk import calls
from jobs.conftest import job_store, postgres  # noqa: F401
from jobs.large import rig
from jobs.manage.steps import Jobs, fail, manifest
from kit import Cluster


@pytest.mark.long
def test_old_and_new_gateways_finish_and_delete_the_work_of_each_other(tmp_path: Path, job_store, postgres):  # noqa: F811
    release, store, model = builder.install("92b1b640"), f"--job-store={job_store}", tmp_path / "model"
    with Cluster() as cluster:

        def restart(old_runs: bool) -> None:
            for name in {"gateway-1", "gateway-2"} & set(cluster.daemons):
                cluster.stop(name)
            cluster.start_gateway(1, store, f"--run-jobs={old_runs}", programs=release)
            cluster.start_gateway(2, store, f"--run-jobs={not old_runs}")
            cluster.wait_until_ready()

        cluster.start_member()
        cluster.start_agent()
        cluster.start_gateway(1, store, programs=release)
        cluster.wait_until_ready()
        cluster.deploy(manifest("a"))
        jobs, old, bulk = Jobs(cluster), Client(cluster.url), calls.connect(cluster.url)
        lines = calls.to_lines([{}, {"needs": str(model)}], "/a")
        early = [fail(old, model), calls.finish(bulk, calls.submit(bulk, lines, "/a")).id]

        restart(old_runs=False)
        assert all("older than 0.4" in jobs.run("retry", each, status=1).stderr for each in early)
        kept, deleted = fail(old, model, n=1), fail(old, model, n=2)
        assert old.delete(f"/mosec/jobs/{deleted}").status == 204
        # This job gets the row of the deleted one.
        successor = fail(old, model, n=3)
        cluster.stop("gateway-1")
        new_bulk = calls.connect(cluster.urls[1])
        calls.finish(new_bulk, calls.submit(new_bulk, lines, "/a"))

        restart(old_runs=True)
        model.touch()
        [again] = jobs("retry", "--state=failed")["new_batches"]
        assert [json.loads(old.result(f"/mosec/jobs/{job}").body)["n"] for job in (kept, successor)] == [1, 3]
        output = calls.finish(bulk, bulk.batches.retrieve(again)).output_file_id
        assert [line["custom_id"] for line in calls.download(bulk, output)] == ["1"]

        jobs("delete", "--older-than=0s")
        cluster.stop("gateway-2")
        expire = f"UPDATE mosec_files SET expires = 1 WHERE id = '{deleted}'"
        if "://" in job_store:
            postgres.query(expire, job_store)
        else:
            with contextlib.closing(sqlite3.connect(job_store)) as db:
                db.executescript(expire)
        cluster.wait_until(lambda: Jobs(cluster, store)("list")["bytes"] == 0, "an empty store")


@pytest.mark.long
@pytest.mark.parametrize("old_runs", [True, False])
def test_an_old_gateway_reveals_no_exception(tmp_path: Path, old_runs: bool):
    store = f"--job-store={tmp_path}/jobs.db"
    with Cluster() as cluster:
        cluster.start_member()
        cluster.start_agent()
        cluster.start_gateway(1, store, f"--run-jobs={old_runs}", programs=builder.install("92b1b640"))
        cluster.start_gateway(2, store, f"--run-jobs={not old_runs}")
        cluster.wait_until_ready()
        old, bulk = Client(cluster.url), calls.connect(cluster.url)
        for name, worker in {"a": "Mendable", "b": "Yielding"}.items():
            stage = {"name": "s", "worker": f"mendable:{worker}", "env": {"TOKEN": "x"}, "delivery": "at_most_once"}
            cluster.deploy(manifest(name) | {"stages": [stage]})
            response = old.result(old.submit({"raise": 1}, f"/{name}"))
            assert response.body == b"inference internal error" and "leak" not in str(response.headers)
            batch = calls.finish(bulk, calls.submit(bulk, calls.to_lines([{"raise": 1}], f"/{name}"), f"/{name}"))
            assert "leak" not in str(calls.download(bulk, batch.error_file_id))
        assert len(Jobs(cluster).ids("--error=LookupError")) == (0 if old_runs else 2)


@pytest.mark.long
def test_an_old_gateway_neither_gets_a_large_pipeline_nor_serves_a_wrong_result(job_store):  # noqa: F811
    release, store = builder.install("92b1b640"), f"--job-store={job_store}"
    with rig.serve(rig.manifest("raw"), store) as cluster:
        new, data = Client(cluster.url), rig.video()
        rig.check(new.result(job := new.submit(data, "/raw")), data)
        cluster.deploy(rig.manifest("raw", limit="64MiB"))
        cluster.start_gateway(2, store, programs=release)
        cluster.wait_until_ready()
        old = Client(cluster.urls[1])
        assert (old.result(job).status, b"0.4 or later" in old.result(job).body) == (500, True)
        rig.check(old.result(old.submit(data, "/raw")), data)
        refusal = cluster.run_mosectl("deploy", rig.SCRIPT, status=1).stderr
        assert "`max_request_size above 64MiB`, which the build of gateway gateway-2" in refusal
