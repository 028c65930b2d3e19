"""Records a job store with the responses to its clients, and restores it in either database.

For a new version of the schema, run this command in `tests`:

    PYTHONPATH=support:features ../.venv/bin/python -m jobs.store.record

With the interpreter of a release as its argument, it only prints the store of that release. Released records never
change.
"""

import contextlib
import json
import socket
import sqlite3
import sys
import tempfile
import time
from pathlib import Path
from typing import Any

from jobs.api.client import SERVICE, Client
from jobs.bulk import calls
from kit import ROOT, Service, wait_until
from releases.job_schema import RECORD, SOURCES, STORES

KEY = "recorded" * 4
REPEATED = {"idempotency-key": "once"}
LINES = [{"n": 1}, {"status": 400}, {"n": "é"}]
# A restored store must be as young as the recorded one, or its jobs would have expired.
TIMES = {"created", "started", "stopped", "finished", "expires", "kept_until", "last_check", "due"}
NEVER = 2**63 - 1


def serve(directory: Path, store: object, webhook: str, python: object = sys.executable) -> Service:
    (directory / "keys").write_text(KEY)
    flags = f"--job-store={store}", f"--keys-file={directory}/keys", f"--webhooks={webhook}", "--job-drain=1s"
    return Service(directory, SERVICE, *flags, python=python)


def read(client: Client, path: str, now: int) -> dict[str, Any]:
    """Returns a response whose times count whole seconds from `now`."""
    status, headers, body = client.fetch(path)
    if path.endswith(("/result", "/content")):
        return {"status": status, "type": headers["content-type"], "x-own": headers.get("x-own"), "body": body.decode()}
    fields = json.loads(body).items()
    return {name: int(value) - now if value and name.endswith("_at") else value for name, value in fields}


def to_sql(record: Path, now: int, webhook: str, is_sqlite: bool) -> str:
    """Returns the statements that restore a record in an empty database."""

    def literal(column: str, value: Any) -> str:
        if isinstance(value, dict):
            digits = value["bytes"].encode("latin-1").hex()
            return f"x'{digits}'" if is_sqlite else rf"'\x{digits}'"
        if isinstance(value, str):
            return "'{}'".format(webhook if column in ("webhook", "url") else value.replace("'", "''"))
        return str(value + (now - stored["now"]) * 1000 if column in TIMES and 0 < value < NEVER else value)

    sql, stored = (record / RECORD).read_text(), json.loads((record / "store.json").read_text())
    for table, rows in stored["tables"].items():
        for row in rows:
            sql += f"INSERT INTO {table} ({', '.join(row)}) VALUES ({', '.join(map(literal, row, row.values()))});\n"
    return sql.replace("BIGINT PRIMARY KEY", "INTEGER PRIMARY KEY") if is_sqlite else sql


def fill(client: Client, gate: Path, webhook: str) -> dict[str, Any]:
    """Leaves finished and unfinished work, and a webhook that was not delivered."""
    jobs = [client.submit({}, headers={**REPEATED, "mosec-webhook": webhook}), client.submit({"status": 400})]
    bulk, lines = calls.connect(client.url, KEY), calls.to_lines(LINES, "/steered")
    done = calls.finish(bulk, calls.submit(bulk, lines, "/steered", metadata={"a": "b"}))
    files = [f"/v1/files/{file}" for file in (done.input_file_id, done.output_file_id, done.error_file_id)]
    jobs.append(client.hold(gate, stubborn=True))
    client.delete(jobs[-1])
    queued = client.submit({"n": 2}, "/steered?a=b")
    # With this many lines, some have not become jobs yet.
    batch = calls.submit(bulk, calls.to_lines(LINES * 9, "/steered"), "/steered").id
    wait_until(lambda: bulk.batches.retrieve(batch).status == "in_progress", "the second batch")
    paths = [f"/v1/batches/{done.id}", *jobs, *files]
    paths += [f"{job}/result" for job in jobs[:2]] + [f"{file}/content" for file in files]
    now = int(time.time())
    responses = {path: read(client, path, now) for path in paths}
    return {"now": now, "first_job": jobs[0], "queued_job": queued, "open_batch": batch, "responses": responses}


def dump(store: Path) -> dict[str, list[dict[str, Any]]]:
    with contextlib.closing(sqlite3.connect(store)) as db:
        # These rows describe processes, and a new gateway would wait until they have ended.
        db.executescript("DELETE FROM mosec_services; DELETE FROM mosec_runners")
        tables = [name for (name,) in db.execute("SELECT name FROM sqlite_master WHERE type = 'table'")]
        db.row_factory = lambda cursor, row: {
            column[0]: {"bytes": value.decode("latin-1")} if isinstance(value, bytes) else value
            for column, value in zip(cursor.description, row, strict=True)
            if value is not None
        }
        return {table: db.execute(f"SELECT * FROM {table}").fetchall() for table in tables}


def record_store(python: str) -> dict[str, Any]:
    """Returns the content of `store.json` for the build that is installed for an interpreter."""
    with tempfile.TemporaryDirectory() as name, socket.create_server(("127.0.0.1", 0)) as silent:
        directory, webhook = Path(name), f"http://127.0.0.1:{silent.getsockname()[1]}"
        with serve(directory, directory / "jobs.db", webhook, python) as service:
            stored = fill(Client(service.url, KEY), directory / "gate", webhook)
            service.stop()
        return stored | {"tables": dump(directory / "jobs.db")}


def main() -> None:
    if sys.argv[1:]:
        print(json.dumps(record_store(sys.argv[1])))
        return
    stored = record_store(sys.executable)
    record = STORES / str(stored["tables"]["mosec_store"][0]["version"])
    record.mkdir(parents=True)
    (record / RECORD).write_text("".join((ROOT / source).read_text() for source in SOURCES))
    (record / "store.json").write_text(json.dumps(stored, indent=1) + "\n")


if __name__ == "__main__":
    main()
