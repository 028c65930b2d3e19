"""The commands in the guide back up a store while it is in use."""

import re
import time

from jobs.failures.rig import HeldJob, Job, Rig
from kit import ROOT, wait_until
from kit.postgres import Postgres, find_program

GUIDE = (ROOT / "docs/guides/job-store.md").read_text()


def test_restored_store_has_results_and_continues_its_jobs(job_store: str, postgres: Postgres) -> None:
    with Rig(job_store) as rig:
        program = find_program("sqlite3", "sqlite3") if rig.is_sqlite else postgres.programs / "pg_dump"
        [commands] = [block for block in re.findall(r"(?s)```sh\n(.*?)```", GUIDE) if program.name in block]

        def back_up_and_restore(to: object, status: int | None = 0) -> int:
            second = int(time.time())
            wait_until(lambda: int(time.time()) != second, "a new name for the backup")
            env = {"MOSEC_JOB_STORE": job_store, "NEW_STORE": to}
            # As in a terminal, a command that fails does not end the shell.
            return postgres.run("sh", "-c", commands, programs=program.parent, env=env, status=status).returncode

        old, new = (rig.directory / name if rig.is_sqlite else postgres.create_database() for name in ("old", "new"))
        rig.serve("--job-lease=1s")
        done = Job(rig, {"a": 1})
        done.result()
        back_up_and_restore(old)
        assert back_up_and_restore(old, status=None) != 0, "a store that exists must not be overwritten"
        running, queued = HeldJob(rig), Job(rig, {"b": 2})
        back_up_and_restore(new)
        rig.kill("gateway-1")
        rig.add_gateway(1, f"--job-store={new}")
        assert (done.result(), running.finish(), queued.result()) == ({"a": 1}, (2, 2), {"b": 2})
