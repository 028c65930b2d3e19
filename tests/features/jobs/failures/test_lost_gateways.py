"""Running jobs whose gateway stops, dies or pauses."""

import contextlib
import os

import pytest
from jobs.failures.rig import HeldJob, Job, Rig, paused, sqlite_is_long
from kit import fetch

pytestmark = sqlite_is_long

# The second replica takes the next attempt while the first still runs.
TWO = {"replicas": 2}


def test_stopping_gateway_finishes_its_job_and_claims_no_more(rig: Rig) -> None:
    rig.serve("--job-drain=10m")
    job, queued, url = HeldJob(rig), Job(rig, {}), rig.url
    rig.add_gateway(2, "--run-jobs=false")
    with rig.daemons.pop("gateway-1") as stopping:
        stopping.process.terminate()
        rig.wait_until(lambda: fetch(f"{url}/healthz").status == 503, "the drain")
        assert job.finish() == (1, 1)
        stopping.result()
    assert queued.state() == ("queued", 0)


def test_job_that_outlasts_the_drain_starts_again_without_using_an_attempt(rig: Rig) -> None:
    rig.serve(stage=TWO)
    job = HeldJob(rig)
    rig.add_gateway(2)
    rig.stop("gateway-1")
    assert job.finish() == (2, 1)


def test_job_survives_two_dead_gateways_but_not_three(rig: Rig) -> None:
    rig.serve("--job-lease=1s", stage={"replicas": 3})
    job = HeldJob(rig)
    for attempt in (1, 2, 3):
        job.worker(run=attempt)
        job.wait_until_running(attempt)
        rig.kill("gateway-1")
        rig.add_gateway(1, "--job-lease=1s")
    assert (job.response().status, job.state()) == (500, ("failed", 3))


@pytest.mark.parametrize("end", ["kill", pytest.param("stop", marks=pytest.mark.long)])
def test_at_most_once_job_fails_with_its_gateway(rig: Rig, end: str) -> None:
    rig.serve("--job-lease=1s", stage={"delivery": "at_most_once"})
    job = HeldJob(rig)
    getattr(rig, end)("gateway-1")
    rig.add_gateway(2)
    job.release()
    assert (job.response().status, job.state(), len(job.runs())) == (500, ("failed", 1), 1)


def test_paused_gateway_cannot_overwrite_a_result(rig: Rig) -> None:
    rig.serve("--job-lease=1s", stage=TWO)
    job, pid = HeldJob(rig), rig.daemons["gateway-1"].pid
    with contextlib.ExitStack() as pause:
        # Only PostgreSQL can take the lock away from a paused process.
        with rig.locked() if rig.is_sqlite else contextlib.nullcontext():
            pause.enter_context(paused(pid))
            os.waitid(os.P_PID, pid, os.WSTOPPED)
        job.release()
        rig.start_gateway(2)
        rig.urls.reverse()
        rig.wait_until(lambda: job.state() == ("succeeded", 2), "the takeover", ignore=(OSError, AssertionError))
    # Before it exits, it offers its result to the store.
    rig.stop("gateway-1")
    assert job.finish() == (2, 2)
