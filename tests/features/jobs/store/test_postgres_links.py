"""Gateways reach PostgreSQL through TLS, poolers and bad networks."""

import os
from pathlib import Path

import pytest
from jobs.failures.rig import HeldJob, Job, Rig
from jobs.store.proxy import Fault, proxy_for
from kit import HOST, Sandbox, free_address
from kit.postgres import AS_USER, PASSWORD, Postgres, find_program, library_path


def test_commits_whose_answers_are_lost_happen_once(postgres: Postgres) -> None:
    url = postgres.create_database()
    with proxy_for(postgres.address) as proxy, Rig(url.replace(postgres.address, proxy.address)) as rig:
        rig.serve(stage={"delivery": "at_most_once"})
        steps = [b"INSERT INTO mosec_jobs", b"SET status = 'running'", b"SET status = $1"]
        proxy.faults = dict.fromkeys(steps, "lose the answer")
        assert HeldJob(rig).finish() == (1, 1)
        assert not proxy.faults
        assert postgres.query("SELECT count(*) FROM mosec_jobs", url) == "1"


@pytest.mark.parametrize("fault", ["stall the commit", pytest.param("stall the statement", marks=pytest.mark.long)])
def test_stalled_transaction_loses_its_lock(postgres: Postgres, fault: Fault) -> None:
    url = postgres.create_database()
    with proxy_for(postgres.address) as proxy, Rig(url.replace(postgres.address, proxy.address)) as rig:
        rig.serve()
        proxy.faults = {b"SET status = $1": fault}
        assert HeldJob(rig).finish() == (1, 1)
        assert not proxy.faults


def test_pgbouncer_may_give_each_transaction_another_connection(postgres: Postgres) -> None:
    address, program = free_address(), find_program("pgbouncer", "pgbouncer")
    with Rig(postgres.create_database().replace(postgres.address, address)) as rig:
        (rig.directory / "users").write_text(f'"mosec" "{PASSWORD}"\n')
        settings = ["[databases]", f"* = host={HOST} port={postgres.address.split(':')[1]}", "[pgbouncer]"]
        settings += [f"listen_addr = {HOST}", f"listen_port = {address.split(':')[1]}", "unix_socket_dir ="]
        settings += ["auth_file = users", "pool_mode = transaction", "default_pool_size = 2", "server_round_robin = 1"]
        (rig.directory / "pool.ini").write_text("\n".join(settings))
        pooler = rig.spawn("pgbouncer", *AS_USER, program, "pool.ini", env={"LD_LIBRARY_PATH": library_path()})
        rig.wait_until(lambda: "process up" in pooler.output, "the start of PgBouncer")
        rig.serve()
        rig.add_gateway(2)
        jobs = [Job(rig, {"n": n}) for n in range(20)]
        assert [job.result()["n"] for job in jobs] == list(range(20))
        large = {"text": os.urandom(1 << 20).hex()}
        assert Job(rig, large).result() == large


def test_certificates_and_passwords_are_checked_as_the_url_says(tmp_path: Path) -> None:
    with Sandbox() as sandbox:
        for name in ("server", "other"):
            command = f"openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /CN={name}"
            command += f" -addext subjectAltName=DNS:db.test -keyout {name}.key -out {name}.pem"
            sandbox.run(*command.split(), cwd=tmp_path)
    settings = "fsync=off", "ssl=on", f"ssl_cert_file={tmp_path}/server.pem", f"ssl_key_file={tmp_path}/server.key"
    with Postgres(*settings) as postgres, Rig(f"{postgres.url()}?sslmode=require") as rig:
        rig.serve()
        job, url = Job(rig, {}), postgres.url()
        assert job.result() == {}
        assert postgres.query("SELECT bool_and(ssl) FROM pg_stat_ssl") == "t"
        named = f"{url.replace(HOST, 'db.test')}?hostaddr={HOST}"
        problems = {
            f"{url}?sslmode=require&channel_binding=require": None,
            f"{url}?sslmode=verify-ca&sslrootcert={tmp_path}/server.pem": None,
            f"{named}&sslmode=verify-full&sslrootcert={tmp_path}/server.pem": None,
            f"{url}?sslmode=verify-full&sslrootcert={tmp_path}/server.pem": "not valid for name",
            f"{url}?sslmode=require&sslrootcert={tmp_path}/other.pem": "UnknownIssuer",
            f"{named}&sslmode=verify-full": "UnknownIssuer",
            f"{url}?sslrootcert=missing.pem": "cannot read the file of `sslrootcert`",
            url.replace("hunter2", "hunter22"): "password authentication failed",
        }
        for number, (store, problem) in enumerate(problems.items(), 2):
            rig.add_gateway(number, env={"MOSEC_JOB_STORE": store})
            gateway = rig.daemons[f"gateway-{number}"]
            assert rig.post({}).status == (503 if problem else 202), store
            if problem:
                assert problem in gateway.wait_for_log("cannot use the job store")[0]["error"]
            assert "hunter2" not in gateway.output + rig.mosectl("status")
            rig.kill(f"gateway-{number}")
