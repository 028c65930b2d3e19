"""While the store is down, paused or full, submissions get a clear error, and nothing else is lost."""

import os
from pathlib import Path

import pytest
from jobs.failures.rig import HeldJob, Job, Rig
from kit import fetch
from kit.postgres import Postgres


@pytest.mark.parametrize(
    ("job_store", "fault"),
    [("sqlite", "locked"), ("postgres", "killed"), ("postgres", "paused")],
    indirect=["job_store"],
)
def test_result_waits_for_the_store(rig: Rig, postgres: Postgres, fault: str) -> None:
    rig.serve()
    job, queued = HeldJob(rig), Job(rig, {"a": 1})
    with getattr(rig if rig.is_sqlite else postgres, fault)():
        job.release()
        refused = rig.post({})
        assert (refused.status, refused.body) == (503, b"the job store is unavailable")
        assert "retry-after" in refused.headers
        rig.assert_serves_requests()
    assert job.finish() == (1, 1)
    assert queued.result() == {"a": 1}
    assert "hunter2" not in rig.daemons["gateway-1"].output


@pytest.mark.long
def test_outage_does_not_count_against_a_lease(rig: Rig, postgres: Postgres) -> None:
    rig.serve("--job-lease=6s", stage={"replicas": 2})
    job = HeldJob(rig)
    rig.add_gateway(2)
    job.wait_until_running()
    with rig.locked() if rig.is_sqlite else postgres.paused():
        # Together, these wait for twice the lease.
        assert [rig.post({}).status for _ in range(3)] == [503] * 3
    for gateway in (rig.daemons["gateway-1"], rig.daemons["gateway-2"]):
        gateway.wait_for_log("the job store works again")
    assert job.finish() == (1, 1)


def with_small_disk(directory: Path) -> list[object]:
    return ["unshare", "-rm", "sh", "-c", 'mount -t tmpfs -o size=32m,mode=700 disk "$0" && exec "$@"', directory]


def large() -> dict[str, str]:
    return {"text": os.urandom(500_000).hex()}


def check_full_disk(rig: Rig, disk: Path) -> None:
    job, queued = HeldJob(rig, bytes=2_000_000), Job(rig, {"a": 1})
    job.wait_until_running()
    with pytest.raises(OSError, match="No space"):
        (disk / "other").write_bytes(bytes(33 << 20))
    job.release()
    refused = rig.post(large())
    assert refused.status == 503 and b"the disk of the job store is full" in refused.body
    rig.assert_serves_requests()
    assert job.state() == ("running", 1)
    (disk / "other").unlink()
    assert job.finish() == (1, 1)
    assert queued.result() == {"a": 1}


def test_full_disk_of_sqlite(tmp_path: Path) -> None:
    with Rig(str(tmp_path / "jobs.db")) as rig:
        rig.serve(launcher=with_small_disk(tmp_path))
        check_full_disk(rig, Path(f"/proc/{rig.daemons['gateway-1'].pid}/root{tmp_path}"))

        # If jobs fill the disk, they can still finish, and deleting them is enough.
        data, jobs = large(), []
        with pytest.raises(AssertionError, match="is full"):
            jobs.extend(Job(rig, data) for _ in range(40))
        assert len(jobs) > 2
        for job in jobs:
            assert job.result() == data
            assert fetch(rig.url + job.path, method="DELETE").status == 204
        assert Job(rig, data).result() == data


def test_full_disk_of_postgres(tmp_path: Path) -> None:
    with Postgres("fsync=off", launcher=[*with_small_disk(tmp_path), "unshare", "--map-user=1"]) as postgres:
        postgres.query(f"CREATE TABLESPACE small LOCATION '{tmp_path}'")
        with Rig(postgres.create_database("TABLESPACE small")) as rig:
            rig.serve()
            check_full_disk(rig, Path(f"/proc/{postgres.daemons['postgres'].pid}/root{tmp_path}"))
