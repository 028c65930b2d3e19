"""Jobs whose workers, nodes, routes or keys change."""

import os
import signal

import pytest
from jobs.failures.rig import HeldJob, Job, Rig, paused, sqlite_is_long
from kit import fetch

pytestmark = sqlite_is_long


def test_job_stays_on_its_replica_through_an_update_a_drain_and_a_short_pause(rig: Rig) -> None:
    rig.serve()
    job = HeldJob(rig)
    job.wait_until_running()
    with paused(rig.daemons["agent-1"].pid):
        assert job.state() == ("running", 1)
    rig.update({"env": {"VERSION": "2"}})
    assert job.finish() == (1, 1)

    job = HeldJob(rig)
    rig.start_agent(2)
    rig.wait_until_ready()
    drain = rig.start_mosectl("node", "drain", "agent-1")
    rig.wait_until(lambda: "worker is ready" in rig.daemons["agent-2"].output, "the replacement")
    assert job.finish() == (1, 1)
    drain.result()


def test_stopping_agent_finishes_its_job(rig: Rig) -> None:
    rig.serve()
    job = HeldJob(rig)
    with rig.daemons.pop("agent-1") as agent:
        agent.process.terminate()
        agent.wait_until(lambda: fetch(f"{rig.agent_url()}/healthz").status == 503, "the shutdown")
        assert job.finish() == (1, 1)
        agent.result()


@pytest.mark.parametrize("delivery", ["retry", "at_most_once"])
def test_job_starts_again_after_the_loss_of_its_worker_or_agent_if_it_may(rig: Rig, delivery: str) -> None:
    def check(job: HeldJob) -> None:
        if delivery == "at_most_once":
            assert job.response().status >= 500
            assert (job.state(), len(job.runs())) == (("failed", 1), 1)
        else:
            job.worker(run=2)
            assert job.finish()[0] == 2

    rig.serve(stage={"delivery": delivery})
    job = HeldJob(rig)
    os.kill(job.worker(run=1), signal.SIGKILL)
    check(job)
    job = HeldJob(rig)
    rig.kill("agent-1")
    # It waits for a replica without using an attempt.
    queued = Job(rig, {})
    rig.start_agent()
    check(job)
    assert (queued.result(), queued.state()) == ({}, ("succeeded", 1))


def test_jobs_succeed_and_fail_as_usual_without_the_control_plane(rig: Rig) -> None:
    rig.serve()
    job = HeldJob(rig)
    rig.kill("member-1")
    assert job.finish() == (1, 1)
    raises = Job(rig, {"error": "bad input"})
    assert (raises.response().status, raises.state()) == (500, ("failed", 1))
    assert Job(rig, {"a": 1}).result() == {"a": 1}
    rig.kill("agent-1")


def test_deleted_route_fails_only_its_queued_jobs(rig: Rig) -> None:
    rig.serve("--job-lease=3s")
    running, queued = HeldJob(rig), Job(rig, {})
    rig.update(path="/other")
    assert running.finish() == (1, 1)
    assert (queued.response().status, queued.state()) == (404, ("failed", 0))


def test_job_of_a_deleted_key_does_not_start(rig: Rig) -> None:
    rig.serve()
    kept, deleted = ({"x-api-key": rig.mosectl("key", "create", f"--name={name}")} for name in ("kept", "deleted"))
    rig.update(keys="required")
    running = HeldJob(rig, kept)
    queued = Job(rig, {"gate": str(running.gate)}, deleted)
    assert fetch(rig.url + queued.path, headers=kept).status == 404
    rig.mosectl("key", "delete", "deleted")
    rig.wait_until(lambda: rig.post({}, deleted).status == 401, "the deletion of the key")
    assert running.finish() == (1, 1)
    assert Job(rig, {}, kept).result() == {}
    assert len(running.runs()) == 1
