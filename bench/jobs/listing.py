"""Measures `mosectl jobs` with a million stored jobs. The rare ones are the oldest, so a search reads all others."""

import contextlib
import json
import sqlite3
import statistics
import subprocess
import time
from argparse import Namespace
from typing import Any

from common import scratch, serve
from kit import fetch, wait_until
from kit.postgres import Postgres

JOBS = 1_000_000
# Copies the first job. The oldest 1 % of the copies have failed.
FILL = """
WITH RECURSIVE numbers(n) AS (SELECT 2 UNION ALL SELECT n + 1 FROM numbers WHERE n < {count})
INSERT INTO mosec_jobs (
    seq, id, route, owner, status, lane, ticket, attempt, max_attempts, token, created, started, finished, expires, keep
) SELECT n, 'job_' || (1000000000000000 + n) || substr(id, 21), route, owner,
    CASE WHEN n < 22 + {count} / 100 THEN 'failed' ELSE status END,
    lane, n, attempt, max_attempts, token, created, started, finished, expires, keep
FROM numbers, mosec_jobs WHERE seq = 1;
INSERT INTO mosec_messages SELECT j.seq, CASE status WHEN 'failed' THEN 500 ELSE code END, size, head, body
FROM mosec_jobs AS j, mosec_messages AS m WHERE m.seq = 1 AND j.seq > 1;
"""
COMMANDS = {
    "list": 20,
    "list --limit 500": 500,
    "list --route /inference --state failed": 20,
    "list --error absent": 0,
    "errors": 1,
}


def measure(options: Namespace) -> None:
    print("| Store | Jobs | `mosectl jobs` | Median, ms | Slowest, ms |\n|---|--:|---|--:|--:|")
    count = int(JOBS * options.scale)
    with scratch() as directory:
        store = str(directory / "jobs.db")
        run_one_job(options, store)
        with contextlib.closing(sqlite3.connect(store)) as db:
            db.executescript(FILL.format(count=count))
        time_commands(options, store, f"SQLite | {count:,}")
    with Postgres("max_wal_size=64MB") as postgres:
        store = postgres.create_database()
        run_one_job(options, store)
        postgres.query(FILL.format(count=count), store)
        time_commands(options, store, f"PostgreSQL | {count:,}")


def run_one_job(options: Namespace, store: str) -> None:
    with serve(Namespace(venv=options.venv, job_store=store), "echo", BATCH_SIZE=256) as service:
        job = fetch(f"{service.url}/inference", b"{}", {"prefer": "respond-async"}).headers["location"]
        wait_until(lambda: service.get(f"{job}/result").status == 200, "the first job")


def time_commands(options: Namespace, store: str, label: str) -> None:
    for words, rows in COMMANDS.items():
        command: list[Any] = [options.venv / "bin/mosectl", "jobs", *words.split(), f"--job-store={store}", "-ojson"]
        times = []
        for _ in range(options.rounds):
            start = time.perf_counter()
            report = json.loads(subprocess.check_output(command))
            times.append((time.perf_counter() - start) * 1000)
            assert len(report["errors" if words == "errors" else "items"]) == rows, report
        print(f"| {label} | `{words}` | {statistics.median(times):.0f} | {max(times):.0f} |", flush=True)
