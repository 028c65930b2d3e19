"""The console continues after a change of the leader, an outage, and changes of its identity."""

from collections.abc import Iterator

import pytest
from consoles import CLUSTER_READS, manifest, start_console
from kit import Cluster, Load, call


@pytest.fixture
def member() -> Iterator[Cluster]:
    with Cluster() as cluster:
        cluster.start(agents=0, gateways=0)
        yield cluster


def test_logs_and_charts_continue_after_a_change_of_the_leader() -> None:
    with Cluster(members=3) as cluster:
        cluster.start()
        cluster.deploy(manifest("ours"))
        console, url = start_console(cluster), f"{cluster.url}/ours"
        with console.logs("pipeline=ours&follow=true") as stream:
            said = (line["display"] for line in stream if line.get("display", "").startswith("said"))
            assert call(url, "said before") == next(said)
            times, leader = console.call("pipelines/ours/samples")["at"], cluster.status()["leader"]
            cluster.kill(f"member-{leader}")
            assert call(url, "said after") == next(said)
        with Load(lambda: call(url, "load"), pause=0.05):
            cluster.wait_until(lambda: console.call("overview")["leader"] != leader, "the new leader")
            cluster.wait_until(lambda: console.call("pipelines/ours/samples")["rate"][-1], "a rate in the chart")
        assert console.call("pipelines/ours/samples")["at"][: len(times)] == times != []


@pytest.mark.long
def test_outage_keeps_the_last_state_and_leaves_a_gap() -> None:
    with Cluster() as cluster:
        cluster.start()
        cluster.deploy(manifest("ours"))
        console = start_console(cluster)
        assert console.call("overview")["error"] is None
        cluster.kill("member-1")
        late = start_console(cluster)
        assert "unavailable" in console.call("pipelines/ours/restart", {}, 503)["error"]
        assert late.call("session") and late.call("overview", status=503)
        assert "unavailable" in cluster.wait_until(lambda: console.call("overview")["error"], "the outage")
        assert console.call("overview")["pipelines"][0]["name"] == "ours"
        cluster.start_member()
        cluster.wait_until(lambda: console.call("samples")["ready"][-1], "a new sample")
        ready = console.call("samples")["ready"]
        assert ready[0] == 1 and None in ready and console.call("overview")["error"] is None
        cluster.wait_until(lambda: late.send("overview").status == 200, "the first state")


def test_revoked_console_forgets_everything_until_its_user_logs_in_again(member: Cluster) -> None:
    identity = member.identity("viewer", "vera")
    console = start_console(member, "--identity", identity)
    first = console.call("samples")["at"][0]
    member.wait_until(lambda: "vera" in member.mosectl("identity", "list"), "the identity is known")
    member.mosectl("revoke", "user/vera")
    member.wait_until(lambda: console.send("overview").status == 403, "the refusal")
    for path in set(CLUSTER_READS) - {"session"}:
        assert "was revoked" in console.call(path, status=403)["error"]
    token = member.mosectl("token", "create", "--role=viewer", "--name=vera")
    member.mosectl("login", "--token", token, "--identity", identity)
    member.wait_until(lambda: console.send("overview").status == 200, "the new identity is in use")
    assert first not in console.call("samples")["at"]


def test_console_of_a_cluster_follows_a_new_authority(member: Cluster) -> None:
    console = start_console(member, "--renew", "--identity", member.identity("viewer", "mosec-console"))
    member.wait_until(lambda: "mosec-console" in member.mosectl("identity", "list"), "the identity is known")
    assert member.json("ca", "rotate", "--dir=new-ca")["not_renewed"] == []
    member.mosectl("ca", "rotate", "--finish")
    assert console.call("whoami")["must_renew"] is False


def test_stopped_console_does_not_block_a_new_authority(member: Cluster) -> None:
    member.mosectl("status", "--identity", member.identity("viewer", "mosec-console"))
    member.wait_until(lambda: "mosec-console" in member.mosectl("identity", "list"), "the identity is known")
    assert member.json("ca", "rotate", "--dir=new-ca")["not_renewed"] == []
    assert member.json("ca", "rotate", "--finish")["finished"] is True
    # This is how Compose starts it again.
    token = member.mosectl("token", "create", "--role=viewer", "--name=mosec-console")
    member.mosectl("login", "--token", token, "--identity=console")
    assert start_console(member, "--identity=console").call("whoami")["must_renew"] is False
