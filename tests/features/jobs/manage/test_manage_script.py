"""`mosectl jobs` opens the store of a script."""

import json
from collections.abc import Iterator
from pathlib import Path

import pytest
from jobs.api.client import Client
from jobs.bulk import calls
from jobs.manage.steps import SCRIPT, Jobs, fail
from kit import Cluster, Service, wait_until
from kit.postgres import Postgres
from releases.job_schema import RECORD, STORES


@pytest.fixture(scope="module")
def sandbox() -> Iterator[Cluster]:
    with Cluster() as cluster:
        yield cluster


@pytest.fixture
def client(tmp_path: Path, job_store: str) -> Iterator[Client]:
    with Service(tmp_path, SCRIPT, f"--job-store={job_store}", "--job-store-mib=2") as service:
        yield Client(service.url)


@pytest.fixture
def jobs(sandbox: Cluster, job_store: str) -> Jobs:
    return Jobs(sandbox, f"--job-store={job_store}")


def test_failed_jobs_run_again_and_a_queue_is_emptied(client: Client, jobs: Jobs, tmp_path: Path) -> None:
    failed = [fail(client, tmp_path / "model", f"/a?n={n}") for n in range(3)]
    other = fail(client, tmp_path / "font", large="x" * 100_000)
    groups = [(group["count"], group["error"].split()[-1]) for group in jobs("errors")["errors"]]
    assert groups == [(3, "model"), (1, "font")]
    assert jobs.ids("--limit=2") == [other, failed[2]] and jobs.ids("--older-than=1h") == []
    assert [jobs("list", f"--limit={limit}")["has_more"] for limit in (3, 4)] == [True, False]
    assert all("no font" in jobs.run(*words).stdout for words in (["list"], ["errors"], ["show", other]))

    (tmp_path / "model").touch()
    assert jobs.run("retry", "--error=no model").stdout == "retried 3 jobs\n"
    assert [json.loads(client.result(f"/mosec/jobs/{job}").body)["n"] for job in failed] == ["0", "1", "2"]
    assert jobs.ids("--state=failed") == [other]
    assert "has not failed" in jobs.run("retry", failed[0], status=1).stderr

    held = [client.submit({"hold": True}, "/a") for _ in range(3)]
    wait_until(lambda: jobs.ids("--state=running"), "a running job")
    assert "cancel it first" in jobs.run("delete", "--state=queued", status=1).stderr
    assert "name an ID" in jobs.run("cancel", status=2).stderr
    assert [jobs("cancel", f"--route={route}")["jobs"] for route in ("/b", "/a")] == [0, 3]
    assert {client.status(job)["status"] for job in held} == {"cancelled"}
    assert client.result(client.submit({}, "/a")).status == 200
    assert (jobs("delete", "--kind=job")["jobs"], jobs("list")["bytes"]) == (8, 0)


def test_only_the_failed_lines_of_a_batch_run_again(
    sandbox: Cluster, client: Client, jobs: Jobs, tmp_path: Path
) -> None:
    bulk, bodies = calls.connect(client.url), [{"needs": str(tmp_path / "model")}, {}, {}] * 3
    first = calls.finish(bulk, calls.submit(bulk, calls.to_lines(bodies, "/a"), "/a"))
    shown = jobs("show", first.id)
    assert (shown["state"], shown["lines"]) == ("failed", {"total": 9, "succeeded": 6, "failed": 3})
    [group] = shown["errors"]
    assert (group["count"], group["example"]) == (3, f"{first.id}_0") and "no model" in group["error"]

    (tmp_path / "model").touch()
    [new] = jobs("retry", "--route=/a")["new_batches"]
    second = calls.finish(bulk, bulk.batches.retrieve(new))
    assert [line["custom_id"] for line in calls.download(bulk, second.output_file_id)] == ["0", "3", "6"]
    assert second.metadata == {"retry_of": first.id}
    assert f"already retried as {new}" in jobs.run("retry", first.id, status=1).stderr


def test_the_most_frequent_errors_outlast_the_files_of_mosectl_batch(
    sandbox: Cluster, client: Client, jobs: Jobs, tmp_path: Path
) -> None:
    names = ["font"] * 3 + [f"model{number}" for number in range(11)]
    bodies = [body for name in names for body in ({"needs": str(tmp_path / name)}, {})]
    (tmp_path / "in").write_text("\n".join(map(json.dumps, bodies)))
    sandbox.run("mosectl", "batch", f"{client.url}/a", str(tmp_path / "in"), str(tmp_path / "out"), status=5)
    [batch] = jobs.ids("--state=failed")
    shown = jobs("show", batch)
    assert shown["bytes"] == 0
    font, rest, *models = jobs("errors")["errors"]
    assert (font["count"], font["example"]) == (3, f"{batch}_0") and "no font" in font["error"]
    assert len(models) == 9 and all("no model" in group["error"] for group in models)
    assert rest["count"] == 2 and f"`mosectl logs {shown['pipelines'][0]} --tail all`" in rest["error"]
    jobs("delete", batch)
    assert jobs.ids("--state=failed") == jobs("errors")["errors"] == []


def test_a_successful_retry_is_remembered_after_its_deletion(client: Client, jobs: Jobs, tmp_path: Path) -> None:
    bulk, names = calls.connect(client.url), ["model", "font"]
    lines = calls.to_lines([{"needs": str(tmp_path / name)} for name in names], "/a")
    batches = [calls.finish(bulk, calls.submit(bulk, lines, "/a")).id]
    for name in names:
        assert jobs.ids("--state=failed") == batches[::-1]
        (tmp_path / name).touch()
        batches += jobs("retry", batches[-1])["new_batches"]
        calls.finish(bulk, bulk.batches.retrieve(batches[-1]))
    assert jobs.ids("--state=failed") == jobs("errors")["errors"] == []
    for retry in batches[1:]:
        jobs("delete", retry)
    assert "which has succeeded" in jobs.run("retry", batches[0], status=1).stderr


def test_the_batch_that_fills_the_store_is_found_and_deleted(client: Client, jobs: Jobs) -> None:
    bulk = calls.connect(client.url)
    # Lines that start together may overtake each other, and the last one keeps the only worker.
    bodies = [*[{"size": 1 << 20}] * 3, *[{}] * 50, {"hold": True}]
    batch = calls.submit(bulk, calls.to_lines(bodies, "/a"), "/a")
    wait_until(lambda: jobs("show", batch.id)["bytes"] > 3 << 20, "the large results")
    refusal = client.offer({}, "/a")
    assert refusal.status == 429 and b"mosectl jobs" in refusal.body
    assert jobs.ids() == [batch.id, batch.input_file_id] and jobs("list")["bytes"] > 3 << 20
    assert [jobs(verb, batch.id)["batches"] for verb in ("cancel", "delete")] == [1, 1]
    assert client.result(client.submit({}, "/a")).status == 200
    assert jobs("delete", "--older-than=0s")["files"] == 1
    wait_until(lambda: jobs("list")["bytes"] == 0, "an empty store")


def test_the_default_store_is_found_while_its_script_is_stopped(sandbox: Cluster, tmp_path: Path) -> None:
    jobs = Jobs(sandbox, f"--script={SCRIPT}", XDG_STATE_HOME=tmp_path / "state")
    assert "has no job store" in jobs.run("list", status=1).stderr
    with Service(tmp_path, SCRIPT) as service:
        job = fail(Client(service.url), tmp_path / "model")
        service.stop()
        assert jobs("show", job)["request_id"] in service.output
    (tmp_path / "model").touch()
    jobs("retry", job)
    (tmp_path / "again").mkdir()
    with Service(tmp_path / "again", SCRIPT, env=jobs.env) as service:
        assert Client(service.url).result(f"/mosec/jobs/{job}").status == 200


def test_the_command_finds_the_store_that_a_script_has_named(sandbox: Cluster, tmp_path: Path) -> None:
    (tmp_path / "v1").mkdir()
    (tmp_path / "current").symlink_to("v1")
    real, linked = (tmp_path / directory / f"{'modèle_' * 8}.py" for directory in ("v1", "current"))
    real.write_text(SCRIPT.read_text())
    with Service(tmp_path, linked) as service:
        job = fail(Client(service.url), tmp_path / "model")
        for path in (real, linked, tmp_path / "v1/../v1" / real.name):
            assert Jobs(sandbox, f"--script={path}", XDG_STATE_HOME=tmp_path / "state").ids() == [job]


def test_a_mistyped_store_is_not_created(sandbox: Cluster, jobs: Jobs, job_store: str) -> None:
    assert "there is no job store at" in jobs.run("list", status=1).stderr
    exported = sandbox.run("mosectl", "jobs", "list", env={"MOSEC_JOB_STORE": job_store}, status=1)
    assert "there is no job store at" in exported.stderr and not Path(job_store).exists()


def test_a_role_that_cannot_create_tables_retries_jobs(sandbox: Cluster, postgres: Postgres, tmp_path: Path) -> None:
    url = postgres.create_database()
    rights = """INSERT INTO mosec_store VALUES ('old', 1); REVOKE CREATE ON SCHEMA public FROM PUBLIC;
        CREATE ROLE only_rows LOGIN PASSWORD 'secret';
        GRANT SELECT, INSERT, UPDATE, DELETE ON ALL TABLES IN SCHEMA public TO only_rows"""
    postgres.query((STORES / "1" / RECORD).read_text() + rights, url)
    store = f"--job-store=postgresql://only_rows:secret@{url.rpartition('@')[2]}"
    with Service(tmp_path, SCRIPT, store) as service:
        job = fail(Client(service.url), tmp_path / "model")
        (tmp_path / "model").touch()
        Jobs(sandbox, store)("retry", job)
        assert Client(service.url).result(f"/mosec/jobs/{job}").status == 200
