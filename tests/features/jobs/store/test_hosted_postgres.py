"""PostgreSQL may fail over, be slow to reach, bill each transaction, and have other users."""

import json
import os
import socket
from pathlib import Path

import pytest
from jobs.api.client import SERVICE, Client
from jobs.bulk import calls
from jobs.failures.rig import HeldJob, Job, Rig
from jobs.store.proxy import Proxy, proxy_for
from kit import HOST, Service, fetch, read_metric, wait_until
from kit.postgres import PASSWORD, Postgres

OPEN_TABLES = "other roles have access to the job store: unless they need it, run this SQL"


def set_read_only(server: Postgres, value: bool) -> None:
    """Also changes the connections that are open."""
    server.query(f"ALTER SYSTEM SET default_transaction_read_only = {value}")
    server.query("SELECT pg_reload_conf()")
    wait_until(lambda: (server.query("SHOW transaction_read_only") == "on") == value, "the new setting")


def test_gateway_follows_the_server_that_takes_writes() -> None:
    with Postgres("fsync=off") as old, Postgres("fsync=off") as new:
        set_read_only(new, True)
        with Rig(old.url().replace(old.address, f"{new.address},{old.address}")) as rig:
            rig.serve()
            job = Job(rig, [1])
            assert job.result() == [1]
            set_read_only(old, True)
            rig.wait_until(lambda: read_metric(rig.url, "mosec_gateway_job_store_down"), "the outage")
            rig.wait_until(lambda: fetch(rig.url + job.path).status == 503, "no answer from old data")
            set_read_only(new, False)
            rig.wait_until(lambda: not read_metric(rig.url, "mosec_gateway_job_store_down"), "the new server")
            assert [Job(rig, [n]).result() for n in range(5)] == [[n] for n in range(5)]
            assert new.query("SELECT count(*) FROM mosec_jobs") == "5"


def test_host_that_hangs_does_not_hide_the_next(postgres: Postgres) -> None:
    with socket.create_server((HOST, 0)) as silent:
        hosts = f"{HOST}:{silent.getsockname()[1]},{postgres.address}"
        with Rig(postgres.create_database().replace(postgres.address, hosts)) as rig:
            rig.serve()
            rig.wait_until(lambda: rig.post({}).status == 202, "a job")


@pytest.mark.parametrize("large", ["result", pytest.param("request", marks=pytest.mark.long)])
def test_slow_transfer_happens_once_and_blocks_no_submission(postgres: Postgres, large: str) -> None:
    url, size = postgres.create_database(), 8_000_000
    with proxy_for(postgres.address) as proxy, Rig(url.replace(postgres.address, proxy.address)) as rig:
        rig.serve()
        first = HeldJob(rig, bytes=size if large == "result" else 0)
        data = {"text": os.urandom(size // 2 if large == "request" else 0).hex()}
        second = Job(rig, data)
        proxy.large_bytes, proxy.bytes_per_second = 0, 300_000
        first.release()
        # This takes longer than the store may be silent.
        rig.wait_until(lambda: proxy.large_bytes > size / 3, "a third of the transfer")
        third = Job(rig, {})
        proxy.bytes_per_second = float("inf")
        rig.wait_until(lambda: second.state() == ("succeeded", 1), "the end of both jobs")
        # A large request returns as its result.
        assert proxy.large_bytes < size * (1.2 if large == "result" else 2.2)
        assert len(first.result()["padding"]) == (size if large == "result" else 0)
        assert (second.result(), third.result()) == (data, {})


def test_large_lines_keep_their_bytes(postgres: Postgres, tmp_path: Path) -> None:
    bodies = [os.urandom(size).hex() for size in (1, 700_000, 1_300_000, 1)]
    with calls.serve(tmp_path, postgres.create_database()) as service:
        client = calls.connect(service.url)
        batch = calls.finish(client, calls.submit(client, calls.to_lines(bodies)))
        assert [line["response"]["body"] for line in calls.download(client, batch.output_file_id)] == bodies


def wait_until_idle(proxy: Proxy) -> None:
    proxy.queries.clear()
    wait_until(lambda: [b"mosec_services" in each for each in proxy.queries[-3:]] == [True] * 3, "only renewals")


@pytest.mark.long
def test_idle_gateway_only_renews_but_notices_the_writes_of_others(postgres: Postgres) -> None:
    url = postgres.create_database()
    with proxy_for(postgres.address) as proxy, Rig(url.replace(postgres.address, proxy.address)) as rig:
        rig.serve(f"--webhooks=http://{HOST}:1")
        rig.add_gateway(2, "--run-jobs=false", env={"MOSEC_JOB_STORE": url})
        wait_until_idle(proxy)
        job = Job(rig, {})
        assert job.result() == {}
        wait_until_idle(proxy)
        postgres.query("UPDATE mosec_jobs SET expires = 1", url)
        rig.wait_until(lambda: fetch(rig.url + job.path).status == 404, "the cleanup")


def test_new_tables_are_private_and_open_ones_get_a_warning(postgres: Postgres) -> None:
    url = postgres.create_database()
    roles = f'PUBLIC, "Web {url[-8:]}"'
    postgres.query(f'CREATE ROLE "Web {url[-8:]}"; ALTER DEFAULT PRIVILEGES GRANT ALL ON TABLES TO {roles}', url)
    postgres.query("CREATE TABLE other ()", url)
    granted = "SELECT DISTINCT table_name FROM information_schema.table_privileges"
    granted += " WHERE table_schema = 'public' AND grantee <> 'mosec' ORDER BY 1"
    with Rig(url) as rig:
        rig.serve()
        assert postgres.query(granted, url) == "other"
        assert OPEN_TABLES not in rig.daemons["gateway-1"].output
        postgres.query(f"GRANT SELECT ON mosec_messages TO {roles}", url)
        rig.add_gateway(2)
        [warning] = rig.daemons["gateway-2"].wait_for_log(OPEN_TABLES)
        assert postgres.query(granted, url).split() == ["mosec_messages", "other"]
        postgres.query(warning["sql"], url)
        assert postgres.query(granted, url) == "other"


def test_variables_complete_the_url(postgres: Postgres, tmp_path: Path) -> None:
    url, port = postgres.create_database(), postgres.address.split(":")[1]
    env = {"PGHOST": HOST, "PGPORT": port, "PGUSER": "mosec", "PGPASSWORD": PASSWORD, "PGDATABASE": url.split("/")[-1]}
    flag = "--job-store=postgresql://?target_session_attrs=primary&keepalives_count=3"
    with Service(tmp_path, SERVICE, flag, env=env) as service:
        client = Client(service.url)
        assert json.loads(client.result(client.submit({"a": 1})).body)["data"] == {"a": 1}
    assert postgres.query("SELECT count(*) FROM mosec_jobs", url) == "1"


def test_password_file_must_be_private_and_is_read_again(postgres: Postgres, tmp_path: Path) -> None:
    url, file = postgres.create_database(), tmp_path / ".pgpass"
    file.write_text(f"# jobs\r\n*:1:*:*:wrong\r\n{postgres.address}:*:mosec:{PASSWORD}\r\n")
    file.chmod(0o644)
    env = {"HOME": tmp_path, "PGPASSWORD": "", "PGPASSFILE": "", "PGSSLMODE": "require"}
    with Rig(url) as rig:
        rig.serve()
        rig.add_gateway(2, f"--job-store=postgresql://mosec@{url.split('@')[1]}", env=env)
        gateway = rig.daemons["gateway-2"]
        gateway.wait_until(lambda: "chmod 600" in gateway.output, "the advice")
        file.chmod(0o600)
        gateway.wait_for_log("job store is open")
        assert Job(rig, {}).result() == {}
        assert "PGSSLMODE" in gateway.output and "hunter2" not in gateway.output
