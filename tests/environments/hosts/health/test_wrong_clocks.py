"""Runs daemons with wrong clocks."""

import shutil

import pytest
from host_warnings import false_clock, pipeline, wait_for_metric, wait_for_warnings
from kit import Clock, Cluster, Response, call, fetch

pytestmark = pytest.mark.skipif(not Clock.library(), reason="needs libfaketime")


def incarnation(cluster: Cluster) -> int:
    (node,) = cluster.status()["nodes"]
    return int(node["incarnation"])


def test_each_kind_of_process_is_named_and_a_wrong_leader_is_not_the_measure() -> None:
    with Cluster() as cluster:
        cluster.start_member(env=false_clock(cluster, "+5h"))
        cluster.start_agent(1, env=false_clock(cluster, "+70d"))
        cluster.start_gateway(1, env=false_clock(cluster, "-3h"))
        cluster.start_agent(2)
        cluster.start_agent(3)
        wrong = ["clock control-plane control-1", "clock agent agent-1", "clock gateway gateway-1"]
        text = wait_for_warnings(cluster, *wrong)
        assert "warning: the clock of member control-1 is 5 hours ahead of the rest of the cluster" in text
        assert "warning: the clock of node agent-1 is 70 days ahead of" in text
        assert "warning: the clock of gateway gateway-1 is 3 hours behind" in text
        assert wait_for_metric(cluster, "warning", kind="clock", role="gateway", name="gateway-1") == 1

        def has_offset() -> bool:
            offset = wait_for_metric(cluster, "clock_offset_seconds", role="gateway", name="gateway-1")
            return offset == pytest.approx(-3 * 3600, abs=10)

        # The metrics may be from a time when the right clocks had not reported yet.
        cluster.wait_until(has_offset, "the offset of the gateway")
        wait_for_warnings(cluster, *wrong, "clock client mosectl", env=false_clock(cluster, "+1h"))


@pytest.mark.long
def test_a_follower_is_named_until_its_clock_is_corrected() -> None:
    with Cluster(members=3) as cluster:
        cluster.start(agents=0, gateways=0)
        follower = cluster.status()["leader"] % 3 + 1
        clock = Clock(cluster.directory / "clock", "-5h")
        cluster.stop(f"member-{follower}")
        cluster.start_member(follower, env=clock.env)
        wait_for_warnings(cluster, f"clock control-plane control-{follower}")
        clock.set("+0")
        wait_for_warnings(cluster)


@pytest.mark.parametrize("flags", [[], pytest.param(["--data-dir=data"], marks=pytest.mark.long)])
def test_an_agent_serves_again_after_its_clock_was_set_back(flags: list[str]) -> None:
    with Cluster() as cluster:
        cluster.start_agent(1, *flags, env=false_clock(cluster, "+70d"))
        cluster.start(agents=0)
        cluster.deploy(pipeline("p"))
        before = incarnation(cluster)
        cluster.kill("agent-1")
        cluster.start_agent(1, *flags, "--leave-on-stop=1s")
        cluster.wait_until(lambda: incarnation(cluster) > before, "the new run")
        cluster.wait_until(lambda: call(f"{cluster.url}/p", 1), "a response", ignore=(AssertionError,))
        wait_for_warnings(cluster)
        # The new incarnation also applies to the departure.
        cluster.stop("agent-1")
        assert cluster.status()["nodes"] == []


@pytest.mark.long
@pytest.mark.parametrize(("offset", "code"), [("+5h", 2), ("-5h", 1)])
def test_of_two_agents_with_one_name_the_second_exits_whatever_its_clock(offset: str, code: int) -> None:
    with Cluster() as cluster:
        cluster.start(gateways=0)
        second = cluster.start_agent(2, "--identity=agent-1-identity", env=false_clock(cluster, offset))
        assert "give each agent its own name" in second.result(code)
        cluster.daemons["agent-1"].assert_running()


def test_a_process_that_its_clock_locks_out_is_named() -> None:
    with Cluster() as cluster:
        cluster.start(agents=2)
        clocks = {
            "agent-1": Clock(cluster.directory / "a", "+400d"),
            "gateway-1": Clock(cluster.directory / "g", "-5y"),
        }
        for name in clocks:
            cluster.stop(name)
        cluster.start_agent(1, env=clocks["agent-1"].env)
        cluster.start_gateway(1, env=clocks["gateway-1"].env)
        text = wait_for_warnings(cluster, "clock agent agent-1", "clock gateway gateway-1")
        assert "the clock of node agent-1 is 400 days ahead" in text
        for clock in clocks.values():
            clock.set("+0")
        wait_for_warnings(cluster)


@pytest.mark.long
def test_a_certificate_that_was_renewed_with_wrong_dates_is_named_until_it_is_replaced() -> None:
    with Cluster() as cluster:
        clock = Clock(cluster.directory / "clock")
        cluster.start_member(env=clock.env)
        agent = cluster.start_agent(env=clock.env)
        cluster.wait_until_ready()
        clock.set("+300d")
        agent.wait_for_log("certificate renewed")
        clock.set("+0")
        # Until the earlier reports of the agent no longer count, the warning is about its clock.
        message = "node agent-1 was issued while a clock was ahead"
        cluster.wait_until(lambda: message in wait_for_warnings(cluster, "clock agent agent-1"), message)
        states = {each["name"]: each["state"] for each in cluster.json("identity", "list")}
        assert states["agent/agent-1"] == "not valid yet"
        cluster.mosectl("ca", "renew")
        agent.wait_for_log("joined the cluster")
        wait_for_warnings(cluster)


@pytest.mark.parametrize("rejections", [0, pytest.param(2, marks=pytest.mark.long)])
def test_a_process_that_has_joined_with_wrong_dates_needs_no_restart(rejections: int) -> None:
    with Cluster() as cluster:
        clock = Clock(cluster.directory / "clock")
        cluster.start_member(env=clock.env)
        cluster.wait_until_ready()
        clock.set("+30h")
        wait_for_warnings(cluster, "clock client mosectl")
        token = cluster.mosectl("token", "create", "--role=agent", "--uses=8").strip()
        agent = cluster.start_agent(1, "--name=agent-1", f"--join-token={token}", joins=True)
        cluster.wait_until(lambda: agent.output.count("joined the cluster") == 2, "a second early certificate")
        clock.set("+0")
        cluster.wait_until(lambda: agent.output.count("cannot replace the certificate") >= rejections, "attempts")
        cluster.wait_until(
            lambda: "agent-1 was issued while a clock was ahead" in cluster.mosectl("status"), "a warning"
        )
        cluster.mosectl("ca", "renew")
        cluster.wait_until(lambda: agent.output.count("joined the cluster") == 3, "a valid certificate")
        cluster.start_gateway()
        cluster.wait_until_ready()
        cluster.deploy(pipeline("p"))
        assert call(f"{cluster.url}/p", 1)


def test_certificates_get_the_time_of_the_cluster_from_a_wrong_leader_or_follower() -> None:
    with Cluster(members=3) as cluster:
        clocks = {number: Clock(cluster.directory / f"clock-{number}") for number in cluster.members}
        for number, clock in clocks.items():
            cluster.start_member(number, env=clock.env)
        cluster.wait_until_ready()
        cluster.wait_until(
            lambda: sum(it["clock_offset_ms"] is not None for it in cluster.status()["hosts"]) == 3, "all estimates"
        )
        leader = cluster.status()["leader"]
        for wrong in (leader, leader % 3 + 1):
            clocks[wrong].set("+30h")
            wait_for_warnings(cluster, f"clock control-plane control-{wrong}")
            name = f"user-{wrong}"
            token = cluster.mosectl("token", "create", "--role=viewer", f"--name={name}")
            env = {"MOSEC_IDENTITY": name, "MOSEC_CONTROL_PLANE": cluster.addresses[f"member-{wrong}"]}
            cluster.mosectl("login", f"--token={token}", env=env)
            env["MOSEC_CONTROL_PLANE"] = cluster.addresses[f"member-{wrong % 3 + 1}"]
            cluster.mosectl("status", env=env)
            clocks[wrong].set("+0")
            if wrong == leader:
                wait_for_warnings(cluster)


def test_an_expired_token_has_a_readable_age() -> None:
    with Cluster() as cluster:
        clock = Clock(cluster.directory / "clock")
        cluster.start_member(env=clock.env)
        cluster.wait_until_ready()
        token = cluster.mosectl("token", "create", "--role=viewer", "--name=ann", "--ttl=1m")
        clock.set("+5d")
        wait_for_warnings(cluster, "clock client mosectl")
        login = cluster.run_mosectl("login", f"--token={token}", env={"MOSEC_IDENTITY": "ann"}, status=1)
        assert "expired 5 days ago" in login.stderr


@pytest.mark.long
def test_processes_renew_each_time_that_all_clocks_advance() -> None:
    with Cluster() as cluster:
        clock = Clock(cluster.directory / "clock")
        cluster.start_member(env=clock.env)
        agent = cluster.start_agent(env=clock.env)
        cluster.wait_until_ready()
        for renewals, days in enumerate([300, 370, 440], 1):
            clock.set(f"+{days}d")
            cluster.wait_until(lambda count=renewals: agent.output.count("certificate renewed") == count, "a renewal")


@pytest.mark.long
def test_a_leader_that_was_ahead_leaves_no_credential_that_works_too_long() -> None:
    with Cluster() as cluster:
        clock = Clock(cluster.directory / "clock")
        cluster.start_member(env=clock.env)
        cluster.wait_until_ready()
        tokens = {name: cluster.mosectl("token", "create", "--role=viewer", f"--name={name}") for name in ("ann", "bo")}
        # The first estimate of the clock could otherwise come after the correction, and be from before it.
        cluster.wait_until(lambda: any(it["clock_offset_ms"] == 0 for it in cluster.status()["hosts"]), "an estimate")
        clock.set("+30d")
        wait_for_warnings(cluster, "clock client mosectl")
        cluster.mosectl("revoke", "user/ann", "--force")
        cluster.mosectl("token", "create", "--role=agent")
        cluster.mosectl("key", "create", "--name=short", "--expires=1h")
        clock.set("+0")
        assert "API key short was created while a clock was ahead" in wait_for_warnings(cluster, "clock key short")
        states = {token["id"]: token["state"] for token in cluster.json("token", "list")}
        assert [states[token.split("_")[1]] for token in tokens.values()] == ["revoked", "open"]


@pytest.mark.long
@pytest.mark.parametrize("offset", ["+5h", "-5h"])
def test_keys_and_revocations_get_the_time_of_the_cluster_from_a_wrong_leader(offset: str) -> None:
    with Cluster() as cluster:
        cluster.start_member(env=false_clock(cluster, offset))
        cluster.start_agent()
        cluster.start_gateway()
        cluster.deploy({**pipeline("p"), "keys": "required"})
        wait_for_warnings(cluster, "clock control-plane control-1")
        keys = {ttl: cluster.mosectl("key", "create", f"--name=for-{ttl}", f"--expires={ttl}") for ttl in ("10s", "1h")}

        def request(ttl: str) -> Response:
            return fetch(f"{cluster.url}/p", b"1", {"authorization": f"Bearer {keys[ttl].strip()}"})

        cluster.wait_until(lambda: request("1h").status == 200, "the key works")
        cluster.wait_until(lambda: b"expired" in request("10s").body, "the short key has expired")
        states = {key["name"]: key["state"] for key in cluster.json("key", "list")}
        assert states == {"for-10s": "expired", "for-1h": "valid"}

        before = cluster.identity("viewer", "ann")
        cluster.mosectl("revoke", "user/ann", "--force")
        assert "revoked" in cluster.run_mosectl("whoami", env={"MOSEC_IDENTITY": before}, status=1).stderr
        shutil.rmtree(before)
        assert cluster.json("whoami", env={"MOSEC_IDENTITY": cluster.identity("viewer", "ann")})["name"] == "ann"


@pytest.mark.long
@pytest.mark.parametrize("offset", ["+5h", "-5h"])
def test_a_new_token_works_at_each_member_whichever_has_a_wrong_clock(offset: str) -> None:
    with Cluster(members=3) as cluster:
        clocks = {number: Clock(cluster.directory / f"clock-{number}") for number in cluster.members}
        for number, clock in clocks.items():
            cluster.start_member(number, env=clock.env)
        cluster.wait_until_ready()
        for wrong, clock in clocks.items():
            clock.set(offset)
            wait_for_warnings(cluster, f"clock control-plane control-{wrong}")
            for number in cluster.members:
                name = f"user-{wrong}-{number}"
                token = cluster.mosectl("token", "create", "--role=viewer", f"--name={name}", "--ttl=10m")
                env = {"MOSEC_IDENTITY": name, "MOSEC_CONTROL_PLANE": cluster.addresses[f"member-{number}"]}
                cluster.mosectl("login", f"--token={token}", env=env)
            clock.set("+0")
            wait_for_warnings(cluster)


@pytest.mark.long
@pytest.mark.parametrize("offset", ["+20d", "-20h"])
def test_changes_under_a_wrong_leader_can_be_undone_after_the_correction(offset: str) -> None:
    with Cluster() as cluster:
        clock = Clock(cluster.directory / "clock")
        cluster.start_member(env=clock.env)
        cluster.start_agent()
        cluster.start_gateway()
        cluster.wait_until_ready()
        clock.set(offset)
        wait_for_warnings(cluster, "clock control-plane control-1")
        cluster.deploy(pipeline("p"))
        cluster.deploy(pipeline("p", 2))
        cluster.stop("member-1")
        cluster.start_member()
        cluster.wait_until_ready()
        cluster.mosectl("rollback", "p")
        assert [each["outcome"] for each in cluster.json("history", "p")] == ["replaced", "replaced", "serving"]
        assert call(f"{cluster.url}/p", 1)
        wait_for_warnings(cluster)
