"""This build serves the results in a store of each version and release, and finishes its work."""

import contextlib
import json
import sqlite3
import time
from pathlib import Path

import pytest
from jobs.api.client import Client
from jobs.api.receiver import receive
from jobs.bulk import calls
from jobs.failures.rig import both_stores
from jobs.store.record import KEY, LINES, REPEATED, read, serve, to_sql
from kit import wait_until
from kit.postgres import Postgres
from releases.job_schema import STORES
from releases.release import DATA

RECORDS = sorted(path.parent for directory in (STORES, DATA) for path in directory.glob("*/store.json"))


@pytest.mark.parametrize("record", RECORDS, ids=lambda record: record.name)
@both_stores
def test_recorded_store_opens_whole(tmp_path: Path, job_store: str, postgres: Postgres, record: Path) -> None:
    stored, now = json.loads((record / "store.json").read_text()), int(time.time()) - 60
    with receive() as receiver:
        if "://" in job_store:
            postgres.query(to_sql(record, now, receiver.url, is_sqlite=False), job_store)
        else:
            with contextlib.closing(sqlite3.connect(job_store)) as db:
                db.executescript(f"BEGIN; {to_sql(record, now, receiver.url, is_sqlite=True)} COMMIT")
        with serve(tmp_path, job_store, receiver.url) as service:
            client, bulk = Client(service.url, KEY), calls.connect(service.url, KEY)
            for path, expected in stored["responses"].items():
                # Later releases may add fields.
                assert expected.items() <= read(client, path, now).items(), path
            assert client.submit({}, headers=REPEATED) == stored["first_job"]
            assert json.loads(client.result(stored["queued_job"]).body) == {"data": {"n": 2}, "query": {"a": "b"}}
            batch = calls.finish(bulk, bulk.batches.retrieve(stored["open_batch"]))
            results = [line["response"]["body"]["data"] for line in calls.download(bulk, batch.output_file_id)]
            assert results == LINES[::2] * 9
            assert stored["first_job"].endswith(wait_until(lambda: receiver.calls, "the webhook")[0][1]["id"])
