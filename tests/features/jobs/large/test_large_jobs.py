"""The large requests and results of jobs are files of the store, which end with their jobs."""

import os
import signal
from concurrent.futures import ThreadPoolExecutor

import pytest
from jobs.api.client import Client
from jobs.large import rig
from jobs.large.disk import filled, small_disk
from jobs.large.rig import LARGE, MIB, SMALL, check, video
from jobs.manage.steps import Jobs
from kit import Service


def wait_for_size(cluster, size):
    cluster.wait_until(lambda: size <= Jobs(cluster)("list")["bytes"] <= size * 1.01, f"a store with {size} bytes")


@pytest.mark.parametrize("size", [SMALL, *(pytest.param(n, marks=pytest.mark.long) for n in (300_000_000, 1024 * MIB))])
def test_a_job_survives_its_worker_and_its_result_survives_the_gateway(tmp_path, job_store, size):
    with rig.serve(rig.manifest("raw"), f"--job-store={job_store}") as cluster:
        client, data, before = Client(cluster.url), video(size), rig.peak_mib(cluster)
        job = client.submit(data, f"/raw?log={tmp_path}/log&gate={tmp_path}/gate")
        os.kill(rig.worker_of(tmp_path / "log"), signal.SIGKILL)
        (tmp_path / "gate").touch()
        cluster.wait_until(lambda: client.status(job)["finished_at"], "the result", timeout=300)
        assert rig.peak_mib(cluster) - before < 200
        rig.wait_until_clean(cluster)
        wait_for_size(cluster, size)
        cluster.kill("gateway-1")
        cluster.start_gateway(1, f"--job-store={job_store}")
        cluster.wait_until_ready()
        check(client.result(job), data)
        assert client.status(job)["result_status"] == 200
        assert client.fetch(f"{job}/result", method="HEAD").headers["content-length"] == str(size)


def test_files_follow_repeated_retried_cancelled_and_deleted_jobs(tmp_path, job_store):
    with rig.serve(rig.SCRIPT, f"--job-store={job_store}", "--job-store-mib=30") as cluster:
        client, jobs, data = Client(cluster.url), Jobs(cluster), video()

        def offer(content, boundary):
            body, headers = rig.form(content, boundary)
            return client.offer(body, "/typed", headers | {"idempotency-key": "a"})

        job = offer(data, "the-first").headers["location"]
        check(client.result(job), data)
        assert offer(data, "the-second").headers["location"] == job
        assert offer(data + b"x", "the-first").status == 422
        wait_for_size(cluster, SMALL)
        client.delete(job)

        job = client.submit(data, f"/raw?needs={tmp_path}/model")
        assert client.result(job).status == 409
        assert jobs("list")["items"][0]["bytes"] > SMALL
        (tmp_path / "model").touch()
        assert jobs("retry", "--state=failed")["jobs"] == 1
        check(client.result(job), data)
        client.delete(job)

        # New work replaces the request of a failed job, but not that of an unfinished one.
        failed = client.submit(data, f"/raw?needs={tmp_path}/never")
        client.result(failed)
        job = client.submit(data * 3, f"/raw?gate={tmp_path}/never")
        assert client.offer(b"", "/raw", {"content-length": str(SMALL), "expect": "100-continue"}).status == 429
        assert "was not kept" in jobs.run("retry", failed.rpartition("/")[2], status=1).stderr
        assert [client.delete(each).status for each in (job, job, failed)] == [200, 204, 204]
        wait_for_size(cluster, 0)


@pytest.mark.parametrize("size", [SMALL, pytest.param(LARGE, marks=pytest.mark.long)])
def test_the_same_script_runs_a_folder_of_videos_alone_and_on_a_cluster(tmp_path, size):
    (folder := tmp_path / "videos").mkdir()
    (folder / "a.mp4").write_bytes(data := video(size))
    with rig.serve(rig.SCRIPT, "--job-store=jobs.db") as cluster, Service(tmp_path, rig.SCRIPT) as script:
        check(Client(script.url).result(Client(script.url).submit(data, "/raw")), data)
        check(script.post("/raw", data), data)
        cluster.mosectl("batch", f"{cluster.url}/typed", folder, tmp_path / "results.jsonl")
        assert [path.read_bytes() == data for path in tmp_path.glob("results*/*.mp4")] == [True]
        wait_for_size(cluster, 0)


def test_a_full_disk_of_the_store_refuses_requests_and_delays_results(tmp_path):
    with rig.serve(rig.manifest("raw"), f"--job-store={tmp_path}/jobs.db", launcher=small_disk(tmp_path)) as cluster:
        client = Client(cluster.url)
        with filled(cluster, tmp_path, free_mib=23):
            job = client.submit(b"x", f"/raw?size={SMALL}")
            cluster.wait_until(lambda: "disk of the job store is full" in cluster.daemons["gateway-1"].output, "a log")
            refusal = client.offer(b"", "/raw", {"content-length": str(SMALL), "expect": "100-continue"})
            assert (refusal.status, b"disk of the job store is full" in refusal.body) == (503, True)
        check(client.result(job), bytes(SMALL))
        wait_for_size(cluster, SMALL)
        rig.wait_until_clean(cluster)


@pytest.mark.long
def test_the_file_of_a_gateway_that_is_killed_during_a_submission_is_deleted(job_store):
    with rig.serve(rig.manifest("raw"), f"--job-store={job_store}") as cluster, ThreadPoolExecutor() as pool:
        response = pool.submit(Client(cluster.url).offer, video(300_000_000), "/raw")
        cluster.wait_until(lambda: Jobs(cluster)("list")["bytes"] > MIB, "a part of the file")
        cluster.kill("gateway-1")
        assert response.exception()
        cluster.start_gateway(1, f"--job-store={job_store}")
        cluster.wait_until_ready()
        cluster.wait_until(lambda: Jobs(cluster)("list")["bytes"] == 0, "an empty store", timeout=120)


@pytest.mark.long
def test_an_accepted_job_survives_a_lower_limit():
    with rig.serve(rig.manifest("raw"), "--job-store=jobs.db", "--run-jobs=false") as cluster:
        job = Client(cluster.url).submit(data := video(LARGE), "/raw")
        cluster.deploy(rig.manifest("raw", limit="1MiB"))
        cluster.start_gateway(2, "--job-store=jobs.db")
        check(Client(cluster.url).result(job), data)
