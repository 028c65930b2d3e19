"""The commands in the guide back up a store while it is in use."""

import re

from jobs.failures.rig import HeldJob, Job, Rig
from kit import ROOT
from kit.postgres import Postgres, find_program

GUIDE = (ROOT / "docs/guides/job-store.md").read_text()


def test_restored_store_has_results_and_continues_its_jobs(job_store: str, postgres: Postgres) -> None:
    with Rig(job_store) as rig:
        rig.serve("--job-lease=1s")
        done, running, queued = Job(rig, {"a": 1}), HeldJob(rig), Job(rig, {"b": 2})
        done.result()
        program = find_program("sqlite3", "sqlite3") if rig.is_sqlite else postgres.programs / "pg_dump"
        new = rig.directory / "new.db" if rig.is_sqlite else postgres.create_database()
        [commands] = [block for block in re.findall(r"(?s)```sh\n(.*?)```", GUIDE) if program.name in block]
        postgres.run(
            "sh", "-ec", commands, programs=program.parent, env={"MOSEC_JOB_STORE": job_store, "NEW_STORE": new}
        )
        rig.kill("gateway-1")
        rig.add_gateway(1, f"--job-store={new}")
        assert (done.result(), running.finish(), queued.result()) == ({"a": 1}, (2, 2), {"b": 2})
