"""A replica with `nodes` is placed, started, restarted and stopped as one."""

import json
import random
import sys
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import psutil
import pytest
from kit import Cluster, Load, fetch, fetch_text, is_running

SOURCE = Path(__file__).with_name("ranks")
COMMAND = f"{sys.executable} engine.py {{rank}} {{leader}} {{leader_port}}"


class Hosts(Cluster):
    """Each node has one GPU, which a rank needs."""

    def start_hosts(self, count: int, grace: str = "30s") -> None:
        self.start_member(1, f"--node-grace={grace}")
        for number in range(count):
            self.start_host(number + 1)
        self.start_gateway()
        self.wait_until_ready()

    def start_host(self, number: int, *flags: object, **options: Any) -> None:
        self.start_agent(number, "--gpu=declared:1GiB", *flags, **options)

    def manifest(self, name: str = "sum", env: dict[str, str] | None = None, **settings: object) -> dict[str, Any]:
        stage = {"name": "llm", "nodes": 2, "gpus": 1, "engine": f"{COMMAND} {{port}}", "other_nodes": COMMAND}
        stage |= {"env": {"STATE": str(self.directory), **(env or {})}, **settings}
        routes = [{"path": f"/{name}"}]
        return {"pipeline": name, "source": str(SOURCE), "stages": [stage], "routes": routes}

    def write(self, manifest: dict[str, Any]) -> Path:
        (path := self.directory / "pipeline.yaml").write_text(json.dumps(manifest))
        return path

    def add(self, number: int, name: str = "sum") -> int:
        return int(fetch_text(f"{self.url}/{name}/v1/completions", str(number).encode()))

    def load(self) -> Load:
        def client() -> bool:
            number = random.randrange(1000)
            return self.add(number) == number + 11

        return Load(client, client, client, pause=0.02)

    def ranks(self) -> list[Any]:
        return [rank for revision in self.status()["pipelines"] for rank in revision["replicas"]]

    def wait_for_ranks(self, count: int, without: frozenset[object] = frozenset()) -> list[Any]:
        """Waits until this number of ranks exists and is ready. None has a process or node of `without`."""

        def find() -> list[Any] | None:
            ranks = self.ranks()
            is_good = all(it["state"] == "ready" and not {it["pid"], it["node"]} & without for it in ranks)
            return ranks if is_good and len(ranks) == count else None

        return self.wait_until(find, f"{count} ready ranks without {set(without)}", ignore=(AssertionError,))

    def wait_for_end(self, ranks: list[Any]) -> None:
        self.wait_until(lambda: not any(is_running(it["pid"]) for it in ranks), "the end of the ranks")


@pytest.fixture
def hosts() -> Iterator[Hosts]:
    with Hosts() as hosts:
        yield hosts


def find_engine(rank: Any) -> psutil.Process:
    (engine,) = (it for it in psutil.Process(rank["pid"]).children() if "engine.py" in it.cmdline())
    return engine


def kill_engine(rank: Any) -> None:
    find_engine(rank).kill()


def pids(ranks: list[Any]) -> frozenset[object]:
    return frozenset(it["pid"] for it in ranks)


def number_of(rank: Any) -> int:
    return int(rank["node"].removeprefix("agent-"))


def test_no_request_fails_while_ranks_and_agents_end_and_replicas_move(hosts: Hosts) -> None:
    hosts.start_hosts(5)
    hosts.deploy(hosts.manifest(replicas=2))
    with hosts.load() as load:
        for victim in ("engine", "agent"):
            for number in (0, 1):
                before = hosts.wait_for_ranks(4)
                load.wait_for_responses(10)
                rank = before[number]
                assert (rank["replica"], rank["rank"]) == (1, number)
                if victim == "engine":
                    kill_engine(rank)
                else:
                    hosts.kill(rank["node"])
                    load.wait_for_responses(10)
                    hosts.start_host(number_of(rank))
                after = hosts.wait_for_ranks(4, without=pids(before[:2]))
                assert pids(after[2:]) == pids(before[2:]), "the other replica has restarted"
                hosts.wait_for_end(before[:2])

        # With one free node, the replica needs one of its old nodes again.
        drained = hosts.ranks()[1]["node"]
        hosts.mosectl("node", "drain", drained)
        before = hosts.wait_for_ranks(4, without=frozenset([drained]))
        load.wait_for_responses(10)

        hosts.deploy(hosts.manifest(replicas=2, env={"VERSION": "2"}))
        hosts.wait_for_ranks(4, without=pids(before))
        hosts.wait_for_end(before)
        load.wait_for_responses(10)


def test_rank_0_ends_without_a_request_if_another_rank_does(hosts: Hosts) -> None:
    hosts.start_hosts(3)
    hosts.deploy(hosts.manifest(nodes=3, env={"RANKS": "3"}))
    assert hosts.add(0) == 111
    before = hosts.wait_for_ranks(3)
    kill_engine(before[2])
    after = hosts.wait_for_ranks(3, without=pids(before))
    assert hosts.add(0) == 111
    assert [it["restarts"] for it in after] == [1, 1, 1]
    assert [it["last_error"] is not None for it in after] == [False, False, True]

    assert [stage["ready"] for stage in hosts.status()["pipelines"][0]["stages"]] == [1]
    for command in (["status"], ["describe", "sum"], ["describe", "node", after[2]["node"]]):
        assert "1 rank 2" in hosts.mosectl(*command), command
    lines = {(line["node"], line["rank"], line["text"]) for line in hosts.json("logs", "sum")}
    assert {(it["node"], it["rank"], f"rank {it['rank']} starts") for it in after} <= lines
    assert " rank 2 | rank 2 starts" in hosts.mosectl("logs", "sum")
    assert [line["rank"] for line in hosts.daemons[after[2]["node"]].log_fields("rank 2 starts")] == ["2", "2"]


def test_requests_use_another_replica_if_rank_0_has_exited_first_and_restarts_slowly(hosts: Hosts) -> None:
    hosts.start_hosts(4)
    hosts.deploy(hosts.manifest(replicas=2, timeout="20s"))
    before = hosts.wait_for_ranks(4)
    (hosts.directory / "hold-start").touch()
    # The main process of vLLM also reports the end of its worker late.
    psutil.Process(before[1]["pid"]).suspend()
    kill_engine(before[1])
    with hosts.load() as load:
        load.wait_until(lambda: not is_running(before[0]["pid"]), "the end of rank 0")
        load.wait_for_responses(2)
    assert "exited with code 1" in hosts.ranks()[0]["last_error"]


@pytest.mark.parametrize("cause", ["drain", "update", "stopping agent"])
def test_other_ranks_stay_until_rank_0_has_finished_its_requests(hosts: Hosts, cause: str) -> None:
    hosts.start_hosts(2 if cause == "stopping agent" else 4)
    hosts.deploy(hosts.manifest(delivery="at_most_once"))
    first, second = before = hosts.wait_for_ranks(2)
    (hosts.directory / "hold").touch()
    with ThreadPoolExecutor(1) as threads:
        try:
            answer = threads.submit(hosts.add, -1)
            hosts.wait_until((hosts.directory / "held").exists, "the request")
            if cause == "drain":
                hosts.start_mosectl("node", "drain", second["node"])
            elif cause == "update":
                hosts.start_mosectl("deploy", hosts.write(hosts.manifest(env={"VERSION": "2"})))
            else:
                hosts.daemons[second["node"]].process.terminate()

            def are_leaving() -> bool:
                return {it["name"] for it in hosts.status()["nodes"] if it["leaving"]} == {
                    first["node"],
                    second["node"],
                }

            hosts.wait_until(are_leaving, "both ranks to drain")
            if cause == "stopping agent":
                agent = hosts.daemons.pop(second["node"])
        finally:
            (hosts.directory / "hold").unlink()
        assert answer.result() == 10
    if cause == "stopping agent":
        agent.result()
    hosts.wait_for_end(before)


def test_a_lost_node_releases_the_others_until_enough_nodes_have_room(hosts: Hosts) -> None:
    hosts.start_hosts(2, grace="1s")
    hosts.deploy(hosts.manifest())
    first, second = hosts.wait_for_ranks(2)
    hosts.kill(second["node"])
    hosts.wait_for_end([first])
    hosts.wait_until(lambda: "needs 2 nodes with 1 GPU, found 1" in hosts.run_mosectl("status").stdout, "the reason")
    assert hosts.ranks() == []

    # Its GPU is free for another pipeline.
    single = hosts.manifest("single", env={"RANKS": "1"}, engine=f"{sys.executable} engine.py 0 127.0.0.1 0 {{port}}")
    del single["stages"][0]["nodes"], single["stages"][0]["other_nodes"]
    hosts.deploy(single)
    assert hosts.add(0, "single") == 1
    hosts.mosectl("delete", "single")

    hosts.start_host(3)
    hosts.wait_for_ranks(2)
    hosts.wait_until(lambda: hosts.add(0) == 11, "an answer", ignore=(AssertionError,))


def test_a_request_does_not_wait_for_the_end_of_rank_0_if_another_agent_was_killed(hosts: Hosts) -> None:
    hosts.start_hosts(4)
    hosts.deploy(hosts.manifest(replicas=2, env={"STAYS": "1"}))
    ranks = hosts.wait_for_ranks(4)
    engines = [find_engine(rank) for rank in ranks]
    (hold := hosts.directory / "hold").touch()

    def find_holder() -> list[int]:
        return [index for index in (0, 2) if (hosts.directory / f"held-by-{engines[index].pid}").exists()]

    with ThreadPoolExecutor(1) as threads:
        answer = threads.submit(hosts.add, -1)
        try:
            (first,) = hosts.wait_until(find_holder, "a held request")
            hosts.kill(ranks[first + 1]["node"])
            hosts.wait_until(lambda: not is_running(engines[first + 1].pid), "the end of rank 1")
        finally:
            hold.unlink()
        assert answer.result() == 10
    assert is_running(engines[first].pid)


def test_rank_0_steps_aside_while_the_host_of_another_rank_is_frozen(hosts: Hosts) -> None:
    hosts.start_hosts(4)
    hosts.deploy(hosts.manifest(replicas=2))
    before = hosts.wait_for_ranks(4)
    agent = psutil.Process(hosts.daemons[before[1]["node"]].pid)
    frozen = [agent, *agent.children(recursive=True)]
    try:
        for process in frozen:
            process.suspend()
        hosts.wait_until(lambda: "another rank is silent" in hosts.daemons[before[0]["node"]].output, "rank 0 to pause")
        with hosts.load() as load:
            load.wait_for_responses(20)
    finally:
        for process in frozen:
            process.resume()
    assert pids(hosts.wait_for_ranks(4)) == pids(before)
    # The replica gets requests again.
    for rank in before[2:]:
        hosts.kill(rank["node"])
    assert hosts.add(0) == 11


@pytest.mark.long
def test_a_replica_with_a_hung_rank_is_named_and_restarts(hosts: Hosts) -> None:
    hosts.start_hosts(4)
    hosts.deploy(hosts.manifest(replicas=2, timeout="1s"))
    before = hosts.wait_for_ranks(4)
    find_engine(before[1]).suspend()
    with Load(*[lambda: fetch(f"{hosts.url}/sum/v1/completions", b"0").status in (200, 408)] * 3, pause=0.02):
        hosts.wait_until(lambda: hosts.ranks()[0]["failing"], "the replica to be named", timeout=120)
        hosts.wait_until(lambda: not is_running(before[1]["pid"]), "the end of the hung rank", timeout=120)
    after = hosts.wait_for_ranks(4, without=pids(before[:2]))
    assert pids(after[2:]) == pids(before[2:])


def test_a_failed_start_has_the_errors_of_two_ranks(hosts: Hosts) -> None:
    hosts.start_hosts(2)
    # Rank 0 fails in the first start, and rank 1 in all others.
    wait = "until [ -e $STATE/twice ]; do sleep 0.1; done"
    first = f'sh -c "mkdir $STATE/once || exec sleep 600; {wait}; echo first error >&2; exit 1" {{port}} {{leader}}'
    other = 'sh -c "mkdir $STATE/twice && exec sleep 600; echo second error >&2; exit 1"'
    manifest = hosts.manifest(engine=first, other_nodes=other)
    error = hosts.run_mosectl("deploy", hosts.write(manifest), status=1).stderr
    assert "last error of stage llm replica 1 rank 0 on node agent-1" in error
    assert "first error" in error and "second error" in error


def test_ranks_that_cannot_meet_fail_with_their_nodes_and_port(hosts: Hosts) -> None:
    hosts.start_hosts(2)
    manifest = hosts.manifest(start_timeout="1s", other_nodes=COMMAND.replace("{leader_port}", "1"))
    error = hosts.run_mosectl("deploy", hosts.write(manifest), status=1).stderr
    assert "rank 0 on node agent-1 failed to start 3 times" in error
    assert "not ready within 1s" in error
    assert "the ranks on the nodes agent-1, agent-2 meet at port 2" in error


@pytest.mark.long
def test_a_replica_leaves_the_host_on_which_a_rank_cannot_start(hosts: Hosts) -> None:
    hosts.start_hosts(1)
    hosts.start_host(2, "--worker-env=BROKEN_HOST", env={"BROKEN_HOST": "1"})
    hosts.start_host(3)
    hosts.wait_until_ready()
    hosts.deploy(hosts.manifest())
    assert [it["node"] for it in hosts.wait_for_ranks(2)] == ["agent-1", "agent-3"]
    assert "this host is broken" in hosts.daemons["agent-2"].output

    hosts.mosectl("delete", "sum")
    hosts.mosectl("node", "drain", "agent-3")
    error = hosts.run_mosectl("deploy", hosts.write(hosts.manifest()), status=1).stderr
    assert "rank 1 on node agent-2 failed to start 3 times" in error
    assert "this host is broken" in error


def test_without_the_control_plane_replicas_serve_but_a_broken_one_stays_down(hosts: Hosts) -> None:
    hosts.start_hosts(4)
    hosts.deploy(hosts.manifest(replicas=2))
    before = hosts.wait_for_ranks(4)
    with hosts.load() as load:
        hosts.kill("member-1")
        load.wait_for_responses(10)
        kill_engine(before[1])
        hosts.wait_for_end(before[:2])
        load.wait_for_responses(20)
        agents = [psutil.Process(hosts.daemons[it["node"]].pid) for it in before[:2]]
        assert not [it for agent in agents for it in agent.children(recursive=True) if "engine.py" in it.cmdline()]

        hosts.start_member()
        after = hosts.wait_for_ranks(4, without=pids(before[:2]))
        assert pids(after[2:]) == pids(before[2:])
    # The restarted member stops first, and ranks would then wait for it.
    hosts.mosectl("delete", "sum")
    hosts.wait_for_end(after)


@pytest.mark.long
def test_pipelines_that_start_on_demand_share_the_same_nodes(hosts: Hosts) -> None:
    hosts.start_hosts(3)
    for name in ("one", "two"):
        hosts.deploy(hosts.manifest(name) | {"idle_timeout": "1h"})
    assert [hosts.add(0, name) for name in ("one", "two")] == [11, 11]


def test_a_limited_deployer_and_a_script_cannot_use_nodes(hosts: Hosts) -> None:
    hosts.start_hosts(0)
    token = hosts.mosectl("token", "create", "--role=deployer", "--name=ann", "--pipelines=sum")
    env = {"XDG_CONFIG_HOME": hosts.directory / "ann"}
    hosts.run("mosectl", "login", f"--control-plane={hosts.control_plane}", "--name=ann", f"--token={token}", env=env)
    refusal = hosts.run("mosectl", "deploy", hosts.write(hosts.manifest()), env=env, status=None)
    assert refusal.returncode != 0
    assert "stage llm has `nodes`, which a deployer that is limited" in refusal.stderr

    lines = ["import mosec", "server = mosec.Server()", "server.append_engine('a {port}', nodes=2)", "server.run()"]
    (script := hosts.directory / "server.py").write_text("\n".join(lines))
    refusal = hosts.run(sys.executable, script, "--port=0", status=None)
    assert refusal.returncode != 0
    assert "has `nodes`, but a script runs on one host" in refusal.stderr
