"""`jobs=` in scripts, their store, and `TestClient.run_job`."""

import signal
import sys

import pytest
from jobs_service import Async, Caller, Relay, Typed
from kit import Program, Service, call, fetch_text
from test_job_context import SCRIPT, assert_returns_its_id, submit, wait_for

from mosec import Runtime, Server
from mosec._service import job_store
from mosec.testing import TestClient

HOUR = 3_600_000


@pytest.fixture(autouse=True)
def _no_arguments(monkeypatch):
    monkeypatch.setattr(sys, "argv", ["pytest"])


def test_each_way_to_declare_a_route_takes_jobs():
    server, stage = Server(), Runtime(Relay)
    server.register_runtime({"/a": [stage], "/none": [stage]}, jobs=["/a"])
    for jobs in ({"keep": "1h"}, True, False):
        server.append_worker(Relay, route="/b", jobs=jobs)
    server.append_route("/c", [stage], jobs={"parallel": 2})
    server.append_engine("engine {port}", jobs=True)
    found = {route["path"]: route.get("jobs") for route in server._spec()["routes"]}
    assert found == {"/a": {}, "/none": None, "/b": {"keep": HOUR}, "/c": {"parallel": 2}, "/v1": {}}


@pytest.mark.parametrize(
    ("declare", "message"),
    [
        (lambda server: server.append_worker(Relay, jobs={"kep": "1h"}), "route /inference: jobs.*keep"),
        (lambda server: server.append_worker(Relay, jobs=4), "route /inference: jobs"),
        (lambda server: server.append_worker(Relay, route=None, jobs=True), "set it for its caller"),
        (lambda server: [server.append_worker(Relay, jobs={"parallel": n}) for n in (1, 2)], "list them once"),
        (lambda server: server.register_runtime({"/a": [Runtime(Relay)]}, jobs=True), r"such as \['/a'\]"),
    ],
)
def test_mistakes_are_explained(declare, message):
    with pytest.raises((AssertionError, ValueError), match=message):
        declare(Server())


def test_only_the_stages_of_jobs_get_a_long_default_timeout():
    server = Server()
    server.append_worker(Relay, name="other", route="/other")
    server.append_worker(Relay, name="own", timeout=2)
    server.append_worker(Caller, name="caller", calls={"callee": Runtime(Async, name="callee")}, jobs=True)
    spec = server._spec()
    timeouts = {stage["name"]: stage["timeout"] for stage in spec["stages"]}
    assert (spec["timeout"], timeouts) == (3000, {"other": 3000, "own": 2000, "caller": 2 * HOUR, "callee": HOUR})


def test_a_job_outlasts_the_timeout_of_requests_and_a_restart(tmp_path):
    flags = ("--timeout=1", "--job-drain=0s")
    with Service(tmp_path, SCRIPT, *flags) as first:
        job = submit(first.url, "/inference", gate=tmp_path / "gate")
        wait_for(job, progress=0.25)
        assert first.post("/inference", b'{"gate": "/"}')[0] == 408
        assert first.stop(signal.SIGINT) == 0
        [store] = tmp_path.glob("state/mosec/jobs/jobs_service-*.db")
        assert str(store) in first.output and "has no effect" not in first.output
    (tmp_path / "gate").touch()
    (tmp_path / "output").unlink()
    with Service(tmp_path, SCRIPT, *flags) as second:
        assert_returns_its_id(job.replace(first.url, second.url))


def test_servers_do_not_share_a_default_store(monkeypatch, tmp_path):
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path))
    with job_store.reserve_default("a", 0) as first, job_store.reserve_default("a", 0) as second:
        assert first != second
    with job_store.reserve_default("a", 1) as first, job_store.reserve_default("b", 1) as second:
        assert first != second
    with job_store.reserve_default("a", 2) as other, job_store.reserve_default("a", 1) as again:
        assert other != first == again


def test_workers_get_all_flags_except_the_store(tmp_path):
    flags = ("--job", "a", "--job-store", tmp_path / "flag.db", "--web")
    with Service(tmp_path, SCRIPT, *flags, env={"MOSEC_JOB_STORE": tmp_path / "variable.db"}) as service:
        argv, variable = call(f"{service.url}/relay", "surroundings")
    assert (argv[-3:], variable) == (["--job", "a", "--web"], None)
    assert [file.name for file in tmp_path.rglob("*.db")] == ["flag.db"]


def test_a_service_without_jobs_leaves_their_flags_to_the_script():
    server, flags = Server(), ["--job-store", "mine", "--webhooks"]
    server.append_worker(Relay, timeout=60)
    with TestClient(server, *flags) as client:
        assert client.post("/inference", json="surroundings").json()[0] == flags
        with pytest.raises(ValueError, match="jobs=True"):
            client.run_job("/inference", json={})


@pytest.mark.parametrize("variable", ["XDG_STATE_HOME", "MOSEC_JOB_STORE"])
def test_a_store_that_cannot_be_written_ends_the_start(tmp_path, variable):
    (tmp_path / "file").touch()
    with Program(tmp_path, SCRIPT, "--address=127.0.0.1", "--port=0", env={variable: tmp_path / "file/a"}) as program:
        output = program.result(1)
    assert str(tmp_path / "file") in output and "--job-store" in output


def test_a_test_runs_jobs_in_a_temporary_store(monkeypatch, tmp_path):
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path))
    monkeypatch.setenv("MOSEC_JOB_STORE", str(tmp_path / "real.db"))
    monkeypatch.setenv("MOSEC_KEYS", key := "0123456789abcdef" * 4)
    server, headers = Server(), {"authorization": f"Bearer {key}"}
    server.append_worker(Typed, jobs=True)
    with TestClient(server) as client:
        job = client.run_job("/inference", json={"gate": "/"}, headers=headers).json()["job"]
        assert job in fetch_text(f"{client.url}/mosec/jobs/{job}", headers=headers)
        assert client.run_job("/inference", json={}, headers=headers).status_code == 422
        assert client.run_job("/inference", json={}).status_code == 401
    assert not list(tmp_path.iterdir())
