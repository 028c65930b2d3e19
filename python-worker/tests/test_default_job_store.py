"""A script finds its own jobs, and only those."""

import fcntl
import hashlib
import sys
from pathlib import Path
from unittest.mock import Mock

import pytest
from kit import Program, Service, free_port
from test_job_context import SCRIPT, assert_returns_its_id, submit, wait_for

from mosec._service import job_store


@pytest.fixture(autouse=True)
def log(monkeypatch, tmp_path):
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path))
    monkeypatch.setattr(sys.modules["__main__"], "__file__", "server.py", raising=False)
    monkeypatch.setattr(job_store, "internal_logger", Mock())
    monkeypatch.chdir(tmp_path)
    for directory in ("releases/1", "releases/2", "releases/3", "mosec/jobs"):
        Path(directory).mkdir(parents=True)
    return job_store.internal_logger()


def run(script="server.py", address="a"):
    sys.modules["__main__"].__file__ = script
    with job_store.reserve_default(address, 1) as path:
        Path(path).touch()
    return Path(path)


def run_as_release_0_3(script="server.py", suffix=""):
    digest = hashlib.sha256(bytes(Path(script).resolve())).hexdigest()[:12]
    store = Path(f"mosec/jobs/server-{digest}-1{suffix}.db").absolute()
    store.touch()
    store.with_suffix(".lock").touch()
    return store


def point(link, release):
    Path(link).unlink(missing_ok=True)
    Path(link).symlink_to(f"releases/{release}")


@pytest.mark.parametrize(("link", "script"), [("live", "live/server.py"), ("current", "releases/{}/server.py")])
def test_releases_behind_a_link_have_one_store(link, script, log):
    stores = set()
    for release in (1, 2, 1, 3):
        point(link, release)
        stores.add(run(script.format(release)))
    assert len(stores) == 1 and not log.warning.called


def test_a_new_release_finds_the_store_of_0_3():
    old = run_as_release_0_3("releases/1/server.py")
    point("current", 2)
    assert run("current/server.py") == old


def test_a_link_to_one_of_several_projects_takes_no_jobs_of_the_others():
    for project in "ab":
        Path(project).mkdir()
    Path("current").symlink_to("a")
    assert run_as_release_0_3("b/server.py") != run("current/server.py")


def test_another_directory_gets_its_own_store_and_one_hint(log):
    old = run_as_release_0_3("releases/1/server.py")
    assert old != run("releases/2/server.py") == run("releases/2/server.py")
    assert [call.args[1] for call in log.warning.call_args_list] == [old]


def test_the_second_store_of_a_quick_restart_of_0_3_is_named(log):
    first, second = run_as_release_0_3(), run_as_release_0_3(suffix="-2")
    assert (run(), log.warning.call_args.args[1]) == (first, second)


def test_a_restart_waits_for_a_server_of_0_3(log):
    store = run_as_release_0_3()
    with store.with_suffix(".lock").open() as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        log.info.side_effect = lambda _: lock.close()
        assert run() == store


def test_a_slow_exit_does_not_keep_the_port_closed(monkeypatch):
    monkeypatch.setattr(job_store, "_EXIT_SECONDS", 0)
    with job_store.reserve_default("a", 1) as stopping:
        assert str(run()) == stopping


def test_copies_at_two_addresses_keep_their_stores_in_any_order():
    with job_store.reserve_default("a", 1) as first:
        second = run(address="b")
    assert run(address="b") == second != Path(first) == run(address="a")


def test_a_restart_finds_the_jobs_of_a_server_that_still_stops(tmp_path):
    port, env = free_port(), {"XDG_STATE_HOME": tmp_path}
    flags = ("--address=127.0.0.1", f"--port={port}", "--job-drain=0s")
    with Service(tmp_path, SCRIPT, *flags, env=env) as old:
        job = submit(old.url, "/inference", gate=tmp_path / "gate")
        wait_for(job, progress=0.25)
        assert old.stop() == 0
    (tmp_path / "gate").touch()
    # A server keeps its lock for only a moment after it has closed its port, so the test takes its place.
    [file] = tmp_path.glob("mosec/jobs/*.lock")
    with file.open() as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        with Program(tmp_path / "releases", SCRIPT, *flags, env=env) as new:
            new.wait_until(lambda: "waiting for the previous server" in new.output, "the wait")
            lock.close()
            new.wait_for_port()
            assert_returns_its_id(job)
