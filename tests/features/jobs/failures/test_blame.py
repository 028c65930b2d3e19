"""A job fails for good only through its own fault, and not through its replica, its revision or its neighbors."""

import itertools
import json
import re
import sys
import time
from collections.abc import Mapping
from pathlib import Path
from typing import Any

import pytest
from jobs.failures.rig import SOURCE, Job, Rig, sqlite_is_long
from kit import Sandbox, Service, fetch, fetch_text

STAGE = {"worker": "lines:Batches", "max_batch_size": 8}
ENGINE = f"append_engine('{sys.executable} -m lines {{socket}}', '/inference', max_concurrency=4, jobs=True"
CALLED_ENGINE = f"server.append_engine('{sys.executable} -m lines {{socket}}', None, max_concurrency=4)"
STATUSES = {"raise": 500, "crash": 500, "device": 500, "hang": 408}


class Bulk:
    """A running `mosectl batch`. `bad`: how lines fail, by their number."""

    def __init__(self, box: Sandbox, url: str, count: int, bad: Mapping[int, str] = {}) -> None:
        self.box, self.count, self.bad = box, count, bad
        lines = [{"n": n} | ({"bad": bad[n], "runs": str(self.runs(n))} if n in bad else {}) for n in range(count)]
        (box.directory / "in").write_text("\n".join(map(json.dumps, lines)))
        self.command = box.start_command("mosectl", "batch", url, "in", "out")

    def runs(self, number: int) -> Path:
        return self.box.directory / f"runs-{number}"

    def expected_status(self, number: int) -> int:
        """A job has the error of its last run. After several failures, it may try a broken replica that was idle."""
        runs = self.runs(number)
        return 500 if runs.exists() and runs.read_text().endswith("b") else STATUSES[self.bad[number]]

    def assert_only_bad_lines_fail(self) -> list[Any]:
        self.command.result(5 if self.bad else 0)
        lines = [json.loads(line) for line in (self.box.directory / "out").read_text().splitlines()]
        assert len(lines) == self.count
        failed = {n: line["status"] for n, line in enumerate(lines) if "error" in line}
        assert failed == {n: self.expected_status(n) for n in self.bad}
        return lines


def serve(directory: Path, stages: str) -> Service:
    """Starts a script. With `**two`, a stage has two replicas, of which one is broken."""
    (directory / "broken").touch()
    script = f"""
from lines import *
from mosec import Runtime, Server
if __name__ == "__main__":
    two = dict(num=2, env=[dict(BROKEN="{directory}/" + name) for name in ("broken", "missing")])
    server = Server()
    server.{stages}
    server.run()
"""
    return Service(directory, script, env={"PYTHONPATH": SOURCE})


def hits(fault: Path) -> int:
    """Returns how many calls have failed because this file exists."""
    file = fault.with_suffix(".hits")
    return file.stat().st_size if file.exists() else 0


@pytest.mark.parametrize(
    ("job_store", "count", "bad_count"),
    [
        ("postgres", 400, 4),
        *(pytest.param(store, 10_000, 20, marks=pytest.mark.long) for store in ("sqlite", "postgres")),
    ],
    indirect=["job_store"],
)
def test_only_bad_lines_fail_beside_a_broken_node_and_a_bad_canary(
    rig: Rig, tmp_path: Path, count: int, bad_count: int
) -> None:
    broken, typo = tmp_path / "broken", tmp_path / "typo"
    broken.touch()
    typo.touch()
    rig.start_member()
    rig.start_agent(1, "--forward-grace=1s")
    rig.start_agent(2, "--forward-grace=1s", "--worker-env=BROKEN", env={"BROKEN": broken})
    rig.add_gateway(1)
    rig.add_gateway(2)
    stage = STAGE | {"replicas": 3, "timeout": "2s"}
    rig.update(stage)
    rollout = {"canary": {"weight": "25%"}, "thresholds": {"max_error_rate": "50%", "min_requests": 10}}
    rig.update(stage | {"env": {"TYPO": str(typo)}}, rollout=rollout)

    bad = {(n + 1) * count // (bad_count + 1): list(STATUSES)[n % 4] for n in range(bad_count)}
    bulk = Bulk(rig, f"{rig.url}/p", count, bad)
    lines = bulk.assert_only_bad_lines_fail()
    assert all(line["result"] == n for n, line in enumerate(lines) if n not in bad)
    assert hits(broken) > 0
    rig.wait_until(lambda: "failed" in rig.mosectl("history", "p"), "the end of the canary")
    # This includes the halves of batches, and the retries of the stage.
    assert max(bulk.runs(n).stat().st_size for n in bad) <= 20


@pytest.mark.parametrize(
    ("stages", "kind"),
    [
        ("append_worker(First); server.append_worker(Batches, max_batch_size=8, jobs=True, **two)", "device"),
        ("append_worker(Caller, calls=dict(callee=Runtime(Batches, max_batch_size=8, **two)), jobs=True)", "device"),
        ("append_worker(Yields, jobs=True, **two)", "raise"),
        ("append_worker(Steps, max_batch_size=8, jobs=True, **two)", "raise"),
        ("append_worker(Caller, calls=dict(callee=Runtime(Steps, max_batch_size=8)), jobs=True)", "raise"),
        (f"{ENGINE}, **two)", "raise"),
        pytest.param(f"{ENGINE})", "device", marks=pytest.mark.long),
        ("append_worker(Relay, calls=dict(callee=Runtime(StreamingSteps, max_batch_size=8)), jobs=True)", "raise"),
        pytest.param(
            f"append_worker(EngineCaller, calls=dict(callee={CALLED_ENGINE}), jobs=True)",
            "device",
            marks=pytest.mark.long,
        ),
        (f"append_worker(EngineCaller, calls=dict(callee={CALLED_ENGINE}), jobs=True)", "raise"),
    ],
    ids=[
        "later stage",
        "callee",
        "generator",
        "steps",
        "called steps",
        "engine",
        "dead engine",
        "called stream",
        "dead callee",
        "busy callee",
    ],
)
def test_only_the_bad_line_fails_in_each_kind_of_stage(tmp_path: Path, stages: str, kind: str) -> None:
    with serve(tmp_path, stages) as service, Sandbox() as box:
        Bulk(box, f"{service.url}/inference", 200, {100: kind}).assert_only_bad_lines_fail()


@pytest.mark.parametrize("count", [3, pytest.param(3000, marks=pytest.mark.long)])
def test_file_of_bad_lines_ends(tmp_path: Path, count: int) -> None:
    with serve(tmp_path, "append_worker(Batches, max_batch_size=8, jobs=True)") as service, Sandbox() as box:
        Bulk(box, f"{service.url}/inference", count, dict.fromkeys(range(count), "raise")).assert_only_bad_lines_fail()


@sqlite_is_long
def test_backlog_survives_a_typo_until_the_rollback(rig: Rig, tmp_path: Path) -> None:
    (typo := tmp_path / "typo").touch()
    rig.serve(stage=STAGE)
    rig.update(STAGE | {"env": {"TYPO": str(typo)}})
    bulk = Bulk(rig, f"{rig.url}/p", 100)
    rig.wait_until(lambda: hits(typo) >= 200, "the failures")
    rig.wait_until(lambda: "99 of the running jobs of p failed" in rig.mosectl("status"), "the warning")
    rig.mosectl("rollback", "p")
    bulk.assert_only_bad_lines_fail()


@sqlite_is_long
def test_only_server_errors_are_repeated_and_only_if_the_stage_permits_it(rig: Rig, tmp_path: Path) -> None:
    def fail(kind: str) -> tuple[int, int]:
        (runs := tmp_path / "runs").write_text("")
        return Job(rig, {"bad": kind, "runs": str(runs)}).response().status, runs.stat().st_size

    rig.serve(stage=STAGE)
    assert [fail(kind) for kind in ("invalid", "raise", "crash")] == [(422, 1), (500, 4), (500, 4)]
    rig.update(STAGE | {"delivery": "at_most_once"})
    assert [fail(kind) for kind in ("raise", "crash")] == [(500, 1)] * 2


@sqlite_is_long
def test_jobs_wait_for_the_only_replica_through_a_cancel_and_a_stopped_gateway(rig: Rig, tmp_path: Path) -> None:
    (broken := tmp_path / "broken").touch()
    rig.serve("--run-jobs=false", stage={"worker": "lines:Yields", "env": {"BROKEN": str(broken)}})
    cancelled, *others = (Job(rig, {"n": n}) for n in range(40))
    rig.add_gateway(2)
    rig.wait_until(lambda: hits(broken) >= 40, "the first repeats")
    assert fetch(rig.url + cancelled.path, method="DELETE").status == 200
    rig.stop("gateway-2")
    broken.unlink()
    rig.add_gateway(3)
    assert [job.result()[1] for job in others] == list(range(1, 40))
    assert cancelled.state()[0] == "cancelled"
    assert others[0].state() == ("succeeded", 1)


@pytest.mark.long
def test_single_jobs_leave_the_node_that_an_idle_gateway_prefers(rig: Rig, tmp_path: Path) -> None:
    rig.start_member()
    for number in (1, 2):
        rig.start_agent(number, "--worker-env=BROKEN", env={"BROKEN": tmp_path / str(number)})
    rig.add_gateway(1)
    rig.update(STAGE | {"replicas": 2})
    for broken in (tmp_path / "1", tmp_path / "2"):
        broken.touch()
        assert [Job(rig, {"n": n}).result() for n in range(3)] == [0, 1, 2]
        if hits(broken):
            break
        broken.unlink()
    assert hits(broken)


@pytest.mark.long
def test_job_waits_while_the_clients_of_another_gateway_fail(rig: Rig, tmp_path: Path) -> None:
    (broken := tmp_path / "broken").touch()
    rig.serve(stage=STAGE | {"env": {"BROKEN": str(broken)}})
    rig.add_gateway(2, "--run-jobs=false")
    # Without the clients, the job would fail after about 4 s.
    job, repair = Job(rig, {"n": 1}), time.monotonic() + 12
    rig.wait_until(lambda: fetch(f"{rig.url}/p", b'{"n": 2}').status >= 500 and time.monotonic() > repair, "the outage")
    broken.unlink()
    assert Job(rig, {"n": 3}).result() == 3
    assert job.result() == 1


@pytest.mark.long
def test_good_file_passes_the_suspects_of_another(tmp_path: Path) -> None:
    stages = "append_worker(Batches, max_batch_size=8, jobs=True)"
    with serve(tmp_path, stages) as service, Sandbox() as first, Sandbox() as second:
        # After its first lines, this file looks like an outage.
        bad = Bulk(first, f"{service.url}/inference", 3000, dict.fromkeys(range(20, 3000), "raise"))
        first.wait_until(bad.runs(1050).exists, "the suspects")
        Bulk(second, f"{service.url}/inference", 3).assert_only_bad_lines_fail()


@pytest.mark.long
def test_repeats_of_two_gateways_respect_parallel(rig: Rig, tmp_path: Path) -> None:
    rig.serve(stage=STAGE)
    rig.add_gateway(2)
    stage = {"worker": "lines:Counted", "replicas": 4, "env": {"RUNS": str(runs := tmp_path / "runs")}}
    rig.update(stage, routes=[{"path": "/p", "jobs": {"parallel": 3}}])
    Bulk(rig, f"{rig.url}/p", 150, dict.fromkeys(range(5, 100, 9), "raise")).assert_only_bad_lines_fail()
    assert max(itertools.accumulate(1 if sign == "+" else -1 for sign in runs.read_text())) <= 3


@pytest.mark.long
def test_outage_beyond_the_wait_costs_single_lines_even_at_a_new_gateway(rig: Rig, tmp_path: Path) -> None:
    (typo := tmp_path / "typo").touch()
    rig.serve(stage={"worker": "lines:Yields", "env": {"TYPO": str(typo)}})
    bulk = Bulk(rig, f"{rig.url}/p", 20)
    rig.wait_until(lambda: hits(typo) >= 38, "the first repeats")
    rig.stop("gateway-1")
    rig.add_gateway(1)
    url, failure = f"{rig.url}/metrics", r'job_attempts_total.*"failed".*} [1-9]'
    rig.wait_until(lambda: re.search(failure, fetch_text(url)), "the end of the wait")
    typo.unlink()
    rig.wait_until((rig.directory / "out").exists, "the results")
    lines = (rig.directory / "out").read_text().splitlines()
    assert len(lines) == bulk.count and sum("error" in line for line in lines) <= 2
