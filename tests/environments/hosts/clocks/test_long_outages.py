"""A cluster that was off for a long time serves again, by itself or after the command that its messages name."""

import shutil

import pytest
from installation import DAEMONS, ECHO, MEMBERS, needs_faketime
from kit import ROOT, Clock, Cluster, call, wait_until

pytestmark = needs_faketime
OUTAGES = [pytest.param("+100d", marks=pytest.mark.long), pytest.param("+400d", marks=pytest.mark.long), "+11y"]
COMMAND = "mosectl ca renew --dir CA_DIR"


@pytest.mark.parametrize("outage", OUTAGES)
def test_hosts_serve_after_one_command(hosts, outage):
    hosts.switch_off()
    hosts.set_clocks(outage)
    hosts.boot(*DAEMONS)
    hosts.until(lambda: COMMAND in hosts.log("agent-1"), "the message of the agent")
    if outage != "+100d":
        hosts.until(lambda: COMMAND in hosts.log("member-3") and COMMAND in hosts.log("gateway-1"), "the messages")
        assert COMMAND in hosts.run_mosectl("status", status=3).stderr
    hosts.mosectl("ca", "renew", "--dir=ca")
    hosts.assert_works()


def test_a_member_returns_without_a_leader(hosts):
    hosts.switch_off()
    hosts.set_clocks("+400d")
    hosts.boot("member-2", "member-3")
    hosts.until(lambda: COMMAND in hosts.log("member-3"), "the message of the member")
    hosts.mosectl("ca", "renew", "--dir=ca")
    hosts.until(hosts.status, "a leader")


def test_only_the_current_processes_of_the_cluster_return(hosts):
    """Neither the command nor a token brings back revoked identities, and the command helps no user."""
    hosts.identity("viewer", "ann")
    hosts.mosectl("revoke", "gateway/gateway-1")
    hosts.switch_off()
    hosts.set_clocks("+400d")
    hosts.boot(*MEMBERS[:2])
    hosts.until(lambda: hosts.mosectl("ca", "renew", "--dir=ca"), "the command")
    token = hosts.until(lambda: hosts.mosectl("token", "create", "--role=gateway"), "a token")

    for flags in [(), (f"--join-token={token}",)]:
        assert "gateway/gateway-1 was revoked" in hosts.start_gateway(1, *flags).result(1)
        hosts.kill("gateway-1")
    hosts.run("mosectl", "ca", "renew", "--dir=ca", "gateway-1-identity")
    gateway = hosts.start_gateway(1)
    gateway.wait_until(lambda: "was revoked" in gateway.output, "the refusal of the renewed certificate")
    as_ann = hosts.run_mosectl("login", "--renew", env={"MOSEC_IDENTITY": "ann-identity"}, status=3)
    assert "the certificate of viewer/ann has expired" in as_ann.stderr
    assert "unavailable" not in as_ann.stderr and "check that it is running" not in as_ann.stderr


def test_of_two_copies_only_the_one_with_the_newest_key_returns(hosts):
    """That copy has asked for a renewal, but lost power before it could store the certificate."""
    hosts.switch_off("gateway-1")
    original, stale, renewed = (hosts.directory / name for name in ("gateway-1-identity", "stale", "renewed"))
    shutil.copytree(original, stale)
    shutil.copytree(original, renewed)
    hosts.mosectl("login", "--renew", env={"MOSEC_IDENTITY": renewed})
    shutil.copy(renewed / "key.pem", original / "key-next.pem")
    hosts.switch_off()
    hosts.set_clocks("+400d")
    hosts.boot(*MEMBERS, "agent-1")
    hosts.until(lambda: hosts.mosectl("ca", "renew", "--dir=ca") and hosts.status(), "a leader")
    assert "newer key" in hosts.start_gateway(1, f"--identity={stale}").result(1)
    hosts.switch_off("gateway-1")
    hosts.boot("gateway-1")
    hosts.assert_works()


def test_a_token_for_free_names_renews_only_the_holder_of_a_name(hosts):
    shutil.copytree(hosts.directory / "agent-1-identity", hosts.directory / "saved")
    hosts.switch_off("agent-1")
    shutil.rmtree(hosts.directory / "agent-1-identity")
    hosts.set_clocks("+100d")
    hosts.until(lambda: "expired" in {each["state"] for each in hosts.identities()}, "the new time")
    hosts.token = hosts.mosectl("token", "create", "--role=agent")
    hosts.boot("agent-1")
    assert "the name agent-1 is taken" in hosts.daemons["agent-1"].result(1)
    hosts.switch_off("agent-1")
    shutil.copytree(hosts.directory / "saved", hosts.directory / "agent-1-identity", dirs_exist_ok=True)
    hosts.boot("agent-1")
    hosts.assert_works()


@pytest.mark.parametrize("outage", OUTAGES)
def test_a_local_cluster_serves_by_itself(outage):
    with Cluster() as cluster:
        clock = Clock(cluster.directory / "clock")
        cluster.env |= clock.env
        cluster.up("--data-dir=data")
        cluster.deploy(ECHO)
        cluster.stop("up")
        clock.set(outage)
        cluster.up("--data-dir=data")
        cluster.wait_until(lambda: call(f"{cluster.url}/inference", 1) == 1, "a reply", ignore=(AssertionError,))
        cluster.mosectl("rollout", "restart", "echo")


@pytest.mark.parametrize("jump", ["+2y", pytest.param("-2y", marks=pytest.mark.long)])
def test_a_local_cluster_renews_its_certificates_while_it_runs(jump):
    with Cluster() as cluster:
        clock = Clock(cluster.directory / "clock")
        cluster.env |= clock.env
        up = cluster.up("--data-dir=data")
        cluster.deploy(ECHO)
        for renewals, offset in [(4, jump), (8, "+0")]:
            clock.set(offset)
            up.wait_until(lambda: up.output.count("with the key of the authority") >= renewals, "renewals")  # noqa: B023
            cluster.wait_until(
                lambda: cluster.mosectl("rollout", "restart", "echo"), "a rollout", ignore=(AssertionError,)
            )
            assert call(f"{cluster.url}/inference", 1) == 1


def test_the_scripts_of_compose_renew_a_cluster_after_a_boot(hosts):
    """Runs the service `renew` without containers. tests/environments/compose has the whole test."""
    volumes = hosts.directory / "volumes"
    for name, target in {
        "admin": "operator-identity",
        "control-1/ca": "ca",
        "control-3/identity": "member-3-identity",
    }.items():
        (volumes / name).parent.mkdir(parents=True, exist_ok=True)
        (volumes / name).symlink_to(hosts.directory / target)
    for role in ("agent", "gateway"):
        (volumes / role).mkdir()
    hosts.switch_off()
    hosts.set_clocks("+400d")
    hosts.token = f"@{volumes}/agent/token"
    hosts.boot(*MEMBERS, "agent-1")
    env = {"CLUSTER_DIR": volumes, "TOKENS": volumes, "MOSEC_CONTROL_PLANE": hosts.control_plane}
    hosts.start_command("sh", ROOT / "configs/compose/renew.sh", env=env | {"MOSEC_IDENTITY": volumes / "admin"})
    wait_until((volumes / "gateway/token").exists, "the tokens")
    hosts.start_gateway(1, f"--join-token=@{volumes}/gateway/token")
    hosts.until(hosts.is_whole, "a whole cluster")
